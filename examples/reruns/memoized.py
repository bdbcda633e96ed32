from joblib import Memory


@Memory("cache", verbose=0).cache
def embed(text, model):
    with open("calls.log", "a") as log:  # the paid request goes here
        print(model, file=log)
    return [len(text)]


def index(record):
    return {"path": record["path"], "vector": embed(record["content"], "small")}
