"""`actorjobs demo`: send emails and webhooks for a file of signups to flaky servers."""
