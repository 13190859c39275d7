"""The model and the invariants by which tests judge the service. Start reading at ``model``."""
