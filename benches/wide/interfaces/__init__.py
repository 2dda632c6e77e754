"""The clients. Each module defines a function for each operation of `rows.py` that it supports.

Such a function, which may be asynchronous, takes a `Trial`, connects, and does the work inside
`trial.timed()`. If it reads records, it returns their number.
"""

from . import aio, amqp, aws, cli, drivers, http, kafka, stubs, threads, webhook

INTERFACES = {
    "CLI": cli,
    "Python": threads,
    "asyncio": aio,
    "Go": drivers.GO,
    "TypeScript": drivers.TYPESCRIPT,
    "Java": drivers.JAVA,
    "gRPC": stubs,
    "HTTP": http,
    "Kafka": kafka,
    "AMQP": amqp,
    "boto3": aws,
    "endpoint": webhook,
}
