"""The function that a Millrace worker deploys for the benchmark "serving"."""


def square_all(numbers: list[int]) -> list[int]:
    return [n * n for n in numbers]
