"""The gateway's control process: turns the cluster's card set into slot plans for the dataplane."""
