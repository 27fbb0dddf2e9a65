"""The server's drives: how they are found, opened, labelled and assigned to cards."""
