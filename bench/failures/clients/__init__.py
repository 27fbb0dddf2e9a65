"""One adapter per system, each imported in the Python environment of that system."""
