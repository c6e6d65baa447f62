"""keepalived's objects on the system bus. It needs dbus-fast, which is optional."""
