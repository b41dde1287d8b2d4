"""A progress callback for simulated users, who do not read the progress of their deploys."""


def ignore_progress(_message: object) -> None:
    pass
