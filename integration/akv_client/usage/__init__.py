"""Reports what the cache does for an engine, and why it does nothing. Both connectors use this package."""
