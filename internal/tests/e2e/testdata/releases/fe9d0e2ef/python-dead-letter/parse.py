def parse(line):
    return {"v": str(int(line))}
