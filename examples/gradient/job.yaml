# Fits y = a·x + b. In each round, every batch improves the model with its own
# points, and the batches' models are averaged.
name: gradient descent by averaging
source:
  files: [examples/gradient/points.csv]
batch:
  batches: 4
stages:
  - sql: SELECT 0::DOUBLE AS slope, 0::DOUBLE AS intercept, count(*) AS points FROM input
  - name: model
    repeat:
      stages:
        - reads: input
          sql: SELECT x, y, slope, intercept FROM input, model
        - function: train
        - function: average
          exchange: collect
      # input is the new model, and model is the one before the round.
      until: |
        SELECT abs(input.slope - model.slope) + abs(input.intercept - model.intercept) < 0.001
        FROM input, model
      max_rounds: 100
