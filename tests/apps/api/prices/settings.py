"""Settings, read from the environment and validated on import."""

from pydantic import HttpUrl, SecretStr
from pydantic_settings import BaseSettings, SettingsConfigDict


class Settings(BaseSettings):
    """Each field is read from an environment variable: `SUPPLIER`, `SUPPLIER_KEY`, `TIMEOUT`."""

    model_config = SettingsConfigDict(hide_input_in_errors=True)  # keeps secrets out of validation errors

    supplier: HttpUrl
    supplier_key: SecretStr
    timeout: float = 60  # seconds


settings = Settings()
