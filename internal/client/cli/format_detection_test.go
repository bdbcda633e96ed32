package cli

import "testing"

func TestFormatDetection_IsSameForFilesStdinAndTables(t *testing.T) {
	skipWithoutSQL(t)
	const table, count = "id,v\n1,10\n", "SELECT count(*) AS n FROM "
	w := newWorkspace(t, map[string]string{"a.dat": table, "app.1": "1,a,b\n2,c,d\n"})
	w.want(w.run("", "run", "--sql", count+"'a.dat'"), 0, "n\n1\n", "guessed that a.dat is CSV")
	w.want(w.run("", "run", "--sql", count+"input", "a.dat"), 0, "n\n1\n")
	w.want(w.run(table, "run", "--sql", count+"input", "-"), 0, "n\n1\n")
	w.want(w.run("नाम,price ($),temp [°C]\na,1,2\n", "run", "--sql", count+"input", "-"), 0, "n\n1\n")
	w.want(w.run("Oslo;5.0\nRome;9.5\n", "run", "--sql", count+"input", "-"), 0, "n\n2\n", "is plain text", "--format csv")
	w.want(w.run(table, "run", "--follow", "--sql", "SELECT v FROM input", "-"), 0, "v\n10\n")
	w.want(w.run("", "run", "--sql", "SELECT max(line) AS line FROM input, 'a.dat'", "app.1"), 0, "line\n\"2,c,d\"\n", "app.1 is plain text", "--format csv", "a.dat.format=lines")
	w.want(w.run(table, "run", "--batch", "1", "--command", "wc -l", "-"), 0, "1\n1\n") // a program gets no header
}

func TestFormatDetection_ReportsUnsupportedAndHiddenFiles(t *testing.T) {
	skipWithoutSQL(t)
	const orc = "ORC\x0a\x06\x12\x04"
	w := newWorkspace(t, map[string]string{"a.orc": orc, "h/x.csv": "a\n1\n", "h/_y.csv": "a\n2\n", "t/_delta_log/1.json": "{}", "t/a.parquet": ""})
	w.want(w.run(gzipped(orc), "run", "--sql", "FROM input", "-"), 1, "", "/dev/stdin: is an ORC file")
	w.want(w.run("", "run", "--command", "wc -c", "a.orc"), 0, "7\n")
	w.want(w.run("", "run", "--sql", "FROM 'h/*.csv'"), 0, "a\n1\n", "skipped 1 hidden file or folder, h/_y.csv")
	w.want(w.run("", "run", "--follow", "--dry-run", "--sql", "FROM input", "h"), 0, "a\n1\n", "skipped 1 hidden file")
	w.want(w.run("", "run", "--sql", "FROM input", "h", "-o", "r.XLSX"), 2, "", "can't write .xlsx files")
	w.want(w.run("", "run", "--sql", "FROM input", "h", "-o", "out", "--output-name", "{stem}.orc"), 1, "", "can't be written as .orc")
	c := w.startCluster()
	w.want(c.runClient("submit", "--upload", "--sql", "FROM input", "t/"), 2, "", "is a Delta table")
	w.want(c.runClientWithStdin("id,v\n1,10\n", "submit", "--sql", "FROM input", "-"), 2, "", "it looks like CSV", "--format lines", "--upload")
}
