"""`actorjobs demo`: sends mails and webhooks for a file of signups, to servers that fail at first."""
