"""What `actorjobs make` needs: the names of a job, the places of its files, their text, and writing them."""
