"""The key files of `auth_hmac` in VRRP instances, read whenever the configuration is."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from keepalive_py.config.blocks.vrrp.authentication import HmacKey, find_key_mistake
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.build import Loaded
from keepalive_py.config.language.diagnostics import Diagnostic, ExitClass, Severity
from keepalive_py.config.preprocess.includes import escaped
from keepalive_py.config.secret import Secret
from keepalive_py.sources.secret_files import SecretFile, read_secret
from keepalive_py.system import disk
from keepalive_py.text import decode_text

__all__ = ["read_hmac_keys"]


def read_hmac_keys(loaded: Loaded) -> Loaded:
    """Fill in the keys that are kept in files.

    As in keepalived, a key that cannot be used is left out with an error. If that is the active key, the
    instance waits for it in the mode `enforce`. In the other modes, its whole `auth_hmac` is left out.
    """
    config = loaded.config
    if config is None:
        return loaded
    files: set[str] = set()  # as glob patterns, for `watched`: the files that the configuration depends on
    for instance in config.vrrp_instances.values():
        files.update(escaped(key.file) for key in _keys(instance) if key.file)
    if not files:
        return loaded
    reader = _Reader()
    instances = {name: reader.fill_in(instance) for name, instance in config.vrrp_instances.items()}
    return replace(
        loaded,
        config=replace(config, vrrp_instances=instances),
        diagnostics=(*loaded.diagnostics, *reader.diagnostics),
        watched=(*loaded.watched, *sorted(files)),
    )


def _keys(instance: VrrpInstance) -> tuple[HmacKey, ...]:
    return () if instance.hmac is None else instance.hmac.keys


class _Reader:
    """A reader of key files, which collects their errors and warnings."""

    def __init__(self) -> None:
        self.diagnostics: list[Diagnostic] = []

    def fill_in(self, instance: VrrpInstance) -> VrrpInstance:
        if instance.hmac is None or not any(key.file for key in instance.hmac.keys):
            return instance
        hmac = replace(instance.hmac, keys=tuple(self._read_keys(instance)))
        if not hmac.can_sign:  # the active key is not among the usable ones
            self._report(instance, hmac.missing_key)
        return replace(instance, hmac=hmac if hmac.applies else None)

    def _read_keys(self, instance: VrrpInstance) -> Iterator[HmacKey]:
        for key in _keys(instance):
            if not key.file:
                yield key
                continue
            try:
                with disk.using(key.file):  # if the file system hangs, the problem names this file
                    file = read_secret(key.file, must_be_private=False)
            except OSError as error:
                self._report(instance, f"cannot read the key file {key.file}: {error.strerror}")
                continue
            if file.exposure:
                self._report(instance, file.exposure, Severity.WARNING, ExitClass.SECURITY)
            self.diagnostics += file.warnings(instance.where)
            secret = self._key_in(file, instance)
            if mistake := find_key_mistake(secret):
                self._report(instance, f"the key in {key.file} {mistake}")
            else:
                yield replace(key, secret=secret)

    def _key_in(self, file: SecretFile, instance: VrrpInstance) -> Secret:
        """Return the key of a file.

        `file.secret` has no byte order mark, but keepalived takes the mark for a part of the key. So the mark
        stays if the key is valid with it. Otherwise a keepalived with the same file would refuse our adverts,
        and both nodes would be master.
        """
        whole = Secret(decode_text(file.content.rstrip(b"\r\n")))
        if whole == file.secret or find_key_mistake(whole):
            return file.secret
        text = f"the byte order mark of {file.path} is a part of the key, as in keepalived"
        self._report(instance, text, Severity.WARNING, ExitClass.OK)
        return whole

    def _report(
        self, instance: VrrpInstance, text: str, severity: Severity = Severity.ERROR,
        exit_class: ExitClass = ExitClass.GENERAL,
    ) -> None:  # fmt: skip
        self.diagnostics.append(
            Diagnostic(
                severity,
                "hmac-key",
                f"vrrp_instance {instance.name}: {text}",
                subject=instance.where,
                exit_class=exit_class,
                loses=severity is Severity.ERROR,  # with a warning the key is in use
                depends_on_host=True,
            )  # fmt: skip
        )
