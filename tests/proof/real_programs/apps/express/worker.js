require("./jobs").startWorker();
