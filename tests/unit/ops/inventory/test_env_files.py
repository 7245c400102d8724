"""Which variables count as secrets, and env files as users join and paste them."""

import pytest

from clusterkit.ops.inventory import env_files


@pytest.mark.parametrize(
    "line",
    [
        *("DB_PASS=a1b", "PGPASSWORD=a1b", "FERNET_KEYS=a1b", "KEY=a1b", "AUTH_CODE=a1b", "HASH_SALT=a1b"),
        *("AWS_SECRET_ACCESS_KEY=/a1b", "CHAT_WEBHOOK=https://example.org/a", "HEADER=Bearer abcdefg1"),
        *("DOOR_PASSCODE=a1b", "PRIVATE_SEED=a1b", "AUTHCODE=a1b", "KEYPHRASE=a1b", "DB_DSN=a1b"),
        *("SENTRY_DSN=https://a@example.org/1", "TOKEN_URL=https://example.org/Ab12cd"),
        *("ALERT_TOKEN=https://example.org/abcdefgh", "SHARE_KEY=https://example.org/s/abcdefgh"),
    ],
)
def test_a_secret_is_recognized(line):
    assert env_files.looks_secret(*line.split("="))


@pytest.mark.parametrize(
    "line",
    [
        *("JWT_PRIVATE_KEY_FILE=/run/secrets/jwt.pem", "USE_AUTH=true", "SITE=shop"),
        "HOMEPAGE=https://example.org/shop",
        "OIDC_AUTHORIZATION_ENDPOINT=https://example.org:8083/realms/shop/oauth2/auth",
    ],
)
def test_a_path_or_a_public_url_is_no_secret(line):
    assert not env_files.looks_secret(*line.split("="))


def test_reads_joined_files_and_a_bare_name(tmp_path, monkeypatch):
    monkeypatch.setenv("FROM_SHELL", "c")
    (path := tmp_path / ".env").write_text("\ufeffA=a\n\ufeffB=b\nFROM_SHELL\nNOT_IN_SHELL\n")
    assert env_files.read(path, {}) == {"A": "a", "B": "b", "FROM_SHELL": "c"}


def test_refuses_a_key_without_quotes(tmp_path):
    key = "-----BEGIN X-----\nabcd\nabc==\n-----END X-----"
    (path := tmp_path / ".env").write_text(f'A="{key}"\nK={key}\n')
    with pytest.raises(ValueError, match=":5: K has only a key's first line"):
        env_files.read(path, {})
