def parse(line):
    item, price = line.split()
    return {"item": item, "price": float(price)}
