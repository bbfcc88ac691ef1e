"""An operator's requests: members, tokens, tickets, the peer secret and backups."""
