"""The syntax of a configuration: lexer, quoting, parser and diagnostics. Pure."""
