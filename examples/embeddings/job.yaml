# Turns each text into a vector with a small model, then finds its nearest neighbour with SQL.
# First run: pip install -r examples/embeddings/requirements.txt
name: nearest texts
source:
  files: [examples/embeddings/texts]
  format: files
stages:
  - name: embed
    python: examples/embeddings/embed.py:Embed
    python_options: {batches: true, size: 32}
  - name: nearest
    sql: |
      SELECT parse_filename(a.path) AS text,
             arg_min(parse_filename(b.path), array_cosine_distance(a.vector, b.vector)) AS nearest
      FROM input a JOIN input b ON a.path <> b.path
      GROUP BY a.path
      ORDER BY a.path
