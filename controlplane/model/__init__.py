"""Domain model of the card cluster: records, slot plans and debouncing. Does no I/O and reads no clock."""
