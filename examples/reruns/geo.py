def geocode(record):
    with open("lookups.log", "a") as log:  # the paid request goes here
        print(record["address"], file=log)
    return {"address": record["address"], "lat": len(record["address"]) + 40.5}
