"""The password files of BFD instances, read whenever the configuration is."""

from __future__ import annotations

from dataclasses import replace

from keepalive_py.config.blocks.bfd_instance import BfdInstance, BfdKey, find_password_mistake
from keepalive_py.config.build import Loaded
from keepalive_py.config.language.diagnostics import Diagnostic, ExitClass, Severity
from keepalive_py.config.preprocess.includes import escaped
from keepalive_py.errors import ConfigError
from keepalive_py.sources.secret_files import read_secret
from keepalive_py.system import disk

__all__ = ["read_bfd_passwords"]


def read_bfd_passwords(loaded: Loaded) -> Loaded:
    """Fill in the passwords that are kept in files. An instance whose file cannot be used is left out, with
    an error: a BFD_CHECK that follows the instance then leaves its server as it is."""
    config = loaded.config
    if config is None:
        return loaded
    files: set[str] = set()
    for instance in config.bfd_instances.values():
        files.update(escaped(key.file) for key in instance.keys if key.file)
    if not files:
        return loaded
    instances: dict[str, BfdInstance] = {}
    errors: list[Diagnostic] = []
    for name, instance in config.bfd_instances.items():
        try:
            keys = tuple(_read_key(instance, key, errors) for key in instance.keys)
        except ConfigError as error:
            errors.append(_make_error(instance, str(error)))
        else:
            instances[name] = replace(instance, keys=keys)
    return replace(
        loaded,
        config=replace(config, bfd_instances=instances),
        diagnostics=(*loaded.diagnostics, *errors),
        watched=(*loaded.watched, *sorted(files)),
    )


def _read_key(instance: BfdInstance, key: BfdKey, diagnostics: list[Diagnostic]) -> BfdKey:
    """Return the key with the password from its file, and add the file's warnings to `diagnostics`.

    Raises ConfigError.
    """
    if not key.file:
        return key
    try:
        with disk.using(key.file):
            file = read_secret(key.file)
    except OSError as error:
        raise ConfigError(f"{key.file}: {error.strerror}") from None
    diagnostics += file.warnings(instance.where)
    assert instance.authentication is not None  # BfdInstance.on_finish refuses passwords without it
    mistake = find_password_mistake(instance.authentication, file.secret)
    if mistake:
        raise ConfigError(f"{key.file}: the password {mistake}")
    return replace(key, secret=file.secret)


def _make_error(instance: BfdInstance, text: str) -> Diagnostic:
    return Diagnostic(
        Severity.ERROR,
        "bfd-password-file",
        f"bfd_instance {instance.name}: {text}",
        subject=instance.where,
        notes=("the instance is left out",),
        exit_class=ExitClass.GENERAL,
        depends_on_host=True,
    )
