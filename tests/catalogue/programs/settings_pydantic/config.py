import os

from pydantic import BaseModel, Field


class Settings(BaseModel):
    port: int = 8000
    free_shipping_from: int = Field(default=20, ge=0)


settings = Settings(
    **{key.removeprefix("SHOP_").lower(): value for key, value in os.environ.items() if key.startswith("SHOP_")}
)
