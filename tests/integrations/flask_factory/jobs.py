"""Jobs whose module has no access to the application."""

from flask import current_app

import actorjobs as aj
from actorjobs.integrations.flask import ActorJobs


@aj.job("flask:forked", isolation="process", retry=aj.Retry(1))
def forked() -> str:
    return current_app.name


@aj.job("flask:spawned", isolation=aj.Process(start_method="spawn"), retry=aj.Retry(1))
async def spawned() -> str:
    return current_app.name


runtime = aj.Runtime(jobs=[forked, spawned])
extension = ActorJobs(runtime)
