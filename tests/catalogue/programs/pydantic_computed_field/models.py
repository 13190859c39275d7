from pydantic import BaseModel, ConfigDict, computed_field, model_validator


class Line(BaseModel):
    model_config = ConfigDict(frozen=True)
    item: str
    units: int

    @model_validator(mode="after")
    def is_named(self):
        if not self.item:
            raise ValueError("A line needs an item.")
        return self

    @computed_field
    @property
    def cents(self) -> int:
        return self.units * 120
