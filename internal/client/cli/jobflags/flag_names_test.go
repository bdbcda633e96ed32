package jobflags

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/processor"
)

// An error about a value names the flag if the user typed one, and the field if the value came from a job file.
func TestFlagNames_AppearInValidationErrors(t *testing.T) {
	const orMove = ", or move it: a flag belongs to the step before it, and a flag before the first step applies to all steps"
	t.Chdir(filepath.Dir(writeJobFile(t)))
	for _, test := range []struct{ args, want string }{
		{"--command=cat --batch=1/99999999 a", "--batch is 99999999: it must be from 0 to 10000000"},
		{"--command=cat --retries=101 a", "--retries is 101: it must be from 0 to 100"},
		{"--command=cat --max-record=0 a", "--max-record is 0: it must be from 1 to 1073741824"},
		{"--command=cat --timeout=0 a", "--timeout is 0s: leave it out, or give more than 0s"},
		{"--command=echo' a", "--command has a quote that is never closed: close it, or escape it with a backslash"},
		{"--sql=x -o=o --overwrite --append a", "--overwrite and --append are given: keep one"},
		{"--sql=x -o=o --overwrite-partitions --single a", "--overwrite-partitions can't replace partitions with files that are not partitioned: leave out --single and --output-name"},
		{"--sql=x -o=out/ --overwrite-partitions --follow a", "--overwrite-partitions can't replace partitions in a stream: leave it out; a stream keeps adding to its output"},
		{"--sql=x --follow --batch=1/3 a", "--batch 1/N can only be used with jobs that are not streams: leave it out"},
		{"--sql=x --follow a -", "a stream can follow standard input or files, but not both: leave out - or the files"},
		{"--sql=x --follow --delay=5s --latency=1s a", "--delay waits 5s, which is longer than --latency allows (1s): shorten the delay, or leave out --latency"},
		{"--sql= a", "--sql is empty: leave it out, or give a value"},
		{"--sql=x --command-format=json a", "--command-format can only be used with programs: leave it out"},
		{"--sql=x --env=A=1 --shell a", "--shell and --env can only be used with programs: leave it out"},
		{"--command=cat --warm --command-output=csv a", "--command-output is csv: a warm command always uses arrow; leave it out"},
		{"--command=cat --format=json --csv-delimiter=; --csv-header a", "--csv-delimiter and --csv-header can only be used with CSV: leave it out"},
		{"--sql=x --csv-delimiter=12345678901234567 a", "--csv-delimiter has 17 bytes: at most 16"},
		{"--sql=x --csv-delimiter=|' --csv-quote=' a", `--csv-quote is "'", which is also in --csv-delimiter: use different bytes`},
		{`--sql=x --csv-delimiter=whitespace --csv-comment=\t a`, `--csv-comment is "\t", which is also in --csv-delimiter: use different bytes`},
		{"--sql=x --csv-delimiter=, --csv-quote= --csv-decimal=, a", `--csv-decimal is ",", which is also in --csv-delimiter: use different bytes`},
		{"--sql=x --csv-quote=' --csv-thousands=' a", `--csv-thousands is "'", which is also --csv-quote: use different bytes`},
		{`--sql=x --csv-quote=\x20 a`, `--csv-quote is " ": use another byte, because spaces around a quoted value are ignored`},
		{"--sql=x --csv-thousands=. a", `--csv-thousands is ".", which is also the decimal mark: set --csv-decimal to another byte`},
		{"--sql=x --csv-decimal=0 a", `--csv-decimal is "0": use a byte that is not a digit, a sign or an exponent`},
		{"--sql=x" + strings.Repeat(" --csv-null=NA", 33) + " a", "--csv-null has 33 entries: at most 32"},
		{"--sql=x --record-start=^(a a", `--record-start is not a regular expression: missing closing ) in "^(a"`},
		{"--sql=x --record-start=" + strings.Repeat("(", 501) + " a", "--record-start has 501 bytes: at most 500"},
		{"--sql=x --record-start=(source.format a", `--record-start is not a regular expression: missing closing ) in "(source.format"`},
		{"--sql=x --record-start=^> --format=json a", "--record-start can only be used with lines: leave it out"},
		{"--sql=x --record-start=^> --csv-header a", "--record-start can't be used with --csv-header: it applies only to lines"},
		{"--command=cat --single a", "--single can't be used without --output: name the folder that files go to"},
		{"--command=cat --output=o --output-name={base} a", "--output-name has {base}, which is no placeholder: use one of {}, {name}, {stem}, {ext}, {dir}, or write {{base}} to pass the braces on; columns need --each-line"},
		{"--command=cat --output=o --output-name={stem} --single a",
			"--single and --output-name are given: keep one, because each named output file comes from exactly one item"},
		{"--command=cat --output=o --output-name={stem} -", "--output-name names files after their inputs, but the input is not a file: name input files, or run a program with --each-line"},
		{"--sql=x --partition-by=k a", "--partition-by can't be used without --output: name the folder that files go to"},
		{"--sql=x --output=o --partition-by=k --single a", "--single and --partition-by are given: keep one, because each value gets its own file"},
		{"--sql=x --output=o --partition-by=k --output-name={stem} a", "--output-name and --partition-by are given: keep one, because each value gets its own file"},
		{"--sql=x --output=o.csv --partition-by=k a", "--partition-by writes many files, so --output must be a folder, such as out/"},
		{"--sql=x --output=o --partition-by=k, a", "--partition-by has an empty name: list columns of the result"},
		{"--sql=x --output=o --partition-by=k,K a", `--partition-by has "K" twice: list each column once`},
		{"--sql=x --output=o --partition-by=a/b a", `--partition-by has "a/b": readers don't find that name in a folder's name; ` +
			`rename the column with AS, without / \ = % ?, without _ or . at the start, and not to filename`},
		{"--reducer=cat --follow a", "--follow can't be used with a reducer (exchange: sort): a stream processes lines as they come, so it can't sort them"},
		{"--mapper=cat --output=o --output-name={stem} a",
			"--output-name can't be used with a reducer (exchange: sort): a reducer gets lines of all input files; leave it out"},
		{"--mapper=cat --reducer=cat --sql=x a", "--mapper and --reducer can't be chained with --sql, --command, --python or --function: write a job file, with exchange: sort for the reducer"},
		{"--warm --command=cat --sql=x --shell a", "step 2 (--sql): --shell can only be used with programs: leave it out" + orMove},
		{"--command=cat --command=cat --retries=101 a", "step 2 (--command): --retries is 101: it must be from 0 to 100"},
		{"--retries=1 --command=cat --sql=x -j=2 a", "step 2 (--sql): --concurrency can only be used with programs, Python functions and deployed functions: leave it out" + orMove},
		{"--shell --sql=x --sql=y a", "step 1 (--sql): --shell can only be used with programs: leave it out" + orMove},
		{"--command=cat --command=echo' a", "step 2 (--command): --command has a quote that is never closed: close it, or escape it with a backslash"},
		{"job.yaml --format=json --csv-quote=x", "--csv-quote can only be used with CSV: leave it out"},
		{"job.yaml --single", "--single can't be used without sink.files.folder: name the folder that files go to"},
	} {
		if _, err := parseCommandLine(strings.Split(test.args, " ")...); err == nil || err.Error() != test.want {
			t.Errorf("%s:\n got %v\nwant %s", test.args, err, test.want)
		}
	}
}

// Field paths in a worker's message get their flag names added. Similar text in a query stays unchanged.
func TestFlagNames_AreAddedToWorkerErrors(t *testing.T) {
	err := processor.Fatal("raise the job's source.max_record_bytes, or the job's limits.max_spool_bytes: SELECT batch.bytes FROM batch")
	want := "raise --max-record (source.max_record_bytes), or the job's limits.max_spool_bytes: SELECT batch.bytes FROM batch"
	if got := WithFlagNames(err.Error()); got != want {
		t.Errorf("%s, want %s", got, want)
	}
}

func TestRewriteFieldPaths_IgnoresUserData(t *testing.T) {
	const data = `"a \" batch.bytes", 'batch.bytes', in/source.csv, my-source.csv` + "\nLINE 1: SELECT batch.bytes"
	if got := rewriteFieldPaths("it's batch.bytes, isn't it: "+data, func(_, _ string) string { return "X" }); got != "it's X, isn't it: "+data {
		t.Error(got)
	}
}

func TestFlagFields_EachFlagSetsDistinctField(t *testing.T) {
	taken := map[string]string{}
	for _, known := range FlagFields() {
		if known.Flag == "mapper" || known.Flag == "reducer" || known.Flag == "until" {
			continue // these flags set no single field: they create stages or remove a stream's options
		}
		if known.Flag == "keep-order" || known == (FlagField{Flag: "batch"}) {
			continue // --keep-order only undoes --unordered, and --batch has one entry per field
		}
		specFieldDescriptor(known.Path) // panics for a wrong path
		if other := taken[known.Path]; other != "" && known.Path != ifExistsPath {
			t.Errorf("--%s sets %q, and so does --%s", known.Flag, known.Path, other)
		}
		taken[known.Path] = known.Flag
	}
}
