"""Engine-neutral parts of a connector: keys, options, failure handling and statistics."""
