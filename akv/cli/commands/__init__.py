"""The commands of `akv`, each with its options and output, and the parts that they share."""
