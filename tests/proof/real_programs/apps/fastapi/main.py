import time

from fastapi import FastAPI, Response, WebSocket
from handlers import ALLOC, VERSION, connection, has_fault, run_job, start_web
from rq import Queue

start_web()
app = FastAPI()
queue = Queue(connection=connection)


@app.get("/")
def home():
    return Response()


@app.post("/work")
def work(seconds: int, job: str = ""):
    if has_fault("requests"):
        return Response(f"{VERSION} {ALLOC}", 500)
    if job:
        queue.enqueue(run_job, job)
    time.sleep(seconds)
    return Response(f"{VERSION} {ALLOC}")


@app.websocket("/socket")
async def greet(socket: WebSocket):
    await socket.accept()
    await socket.send_text(f"{VERSION} {ALLOC}")
    await socket.receive()
