"""`akv status`: the health and the main statistics of a cache, on one screen."""
