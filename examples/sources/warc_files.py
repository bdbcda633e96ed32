"""A recipe of docs/guides/sources.md."""
import glob, warcio
import millrace as mill

def read_warc(path):
    with open(path, "rb") as file:
        for record in warcio.ArchiveIterator(file):
            if record.rec_type == "response":
                header = record.rec_headers.get_header
                yield {"url": header("WARC-Target-URI"), "time": header("WARC-Date"),
                       "content": record.content_stream().read()}

pages = mill.read_splits(sorted(glob.glob("*.warc.gz")), read_warc,
                         columns="url VARCHAR, time TIMESTAMPTZ, content BLOB")
