"""Domain model of the card cluster: records, slot plans and debouncing. It has no I/O and no clocks."""
