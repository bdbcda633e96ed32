from pathlib import Path

import millrace as mill
from geo import geocode

if not Path("geocoded").exists():
    mill.sql("SELECT '' AS address, 0::DOUBLE AS lat LIMIT 0").write_parquet("geocoded/")

people = mill.read("people.csv")
missing = people.select("address").distinct().join("geocoded/", "address", "anti")
missing.map(geocode).write_parquet("geocoded/", mode="append")
people.join("geocoded/", "address", "left").write("located.csv", overwrite=True)
