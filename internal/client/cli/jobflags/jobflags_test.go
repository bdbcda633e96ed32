package jobflags

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/contract/jobspec"
)

// parseCommandLine returns the job that a command line describes.
func parseCommandLine(args ...string) (*Job, error) {
	cmd := &cobra.Command{Use: "run"}
	flags := AddJobFlags(cmd)
	if err := cmd.ParseFlags(args); err != nil {
		return nil, err
	}
	return flags.Parse(cmd.Flags().Args())
}

// writeJobFile writes a job file whose fields the tests override with flags. It returns the file's path.
func writeJobFile(t *testing.T) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "job.yaml")
	const text = `
name: from the file
source: {files: [a.csv], format: csv}
stages:
  - name: first
    sql: SELECT * FROM input
  - command: cat
    command_options: {env: {A: "1"}}
  - command: wc -l
batch: {records: 10, files: 3}
retries: 5
`
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

const (
	queryJobYAML    = "source: {files: [a.csv]}\nstages: [{sql: SELECT 1 FROM input}]\n"
	programJobYAML  = "source: {files: [a.csv]}\nstages: [{command: wc -w, command_options: {%}}]\n"
	fullJobTemplate = `
source: {files: [a.csv], format: csv%source}
name: %name
stages:
  - {name: first, sql: SELECT * FROM input}
  - {command: cat, command_options: {env: {A: "1"%env}%options}}
  - {command: wc -l%last}
batch: {%batch, files: 3}
retries: %retries
`
)

// fullJobYAML returns the YAML text of the job that writeJobFile writes. The arguments are pairs of a placeholder in
// fullJobTemplate and the text to put in its place.
func fullJobYAML(replace ...string) string {
	text := strings.NewReplacer(replace...).Replace(fullJobTemplate)
	return strings.NewReplacer("%source", "", "%name", "from the file", "%env", "", "%options", "", "%last", "",
		"%batch", "records: 10", "%retries", "5").Replace(text)
}

// Each command line must produce the same job as the job file next to it.
func TestParse_FlagsMatchEquivalentJobFile(t *testing.T) {
	sql := []string{"--sql", "SELECT 1 FROM input", "a.csv"}
	command := []string{"--command", "wc -w", "a.csv"}
	job := []string{writeJobFile(t)}
	for _, test := range []struct {
		args []string
		more string
		want string
	}{
		{sql, "", queryJobYAML},
		{sql, "--format csv --input-compression zstd", strings.Replace(queryJobYAML, "]}", "], format: csv, compression: zstd}", 1)},
		{sql, `--csv-delimiter \t --csv-quote= --csv-escape \ --csv-header`,
			strings.Replace(queryJobYAML, "]}", `], csv: {delimiter: "\t", quote: "", escape: "\\", header: true}}`, 1)},
		{sql, `--csv-delimiter || --csv-null NA --csv-null \N --csv-null-padding --csv-decimal , --csv-thousands .`,
			strings.Replace(queryJobYAML, "]}", `], csv: {delimiter: "||", nulls: [NA, '\N'], null_padding: true, decimal: ",", thousands: "."}}`, 1)},
		{sql, `--csv-delimiter \x01|\t --csv-quote \x02`, strings.Replace(queryJobYAML, "]}", `], csv: {delimiter: "\x01|\t", quote: "\x02"}}`, 1)},
		{sql, `--csv-delimiter whitespace`, strings.Replace(queryJobYAML, "]}", `], csv: {delimiter: '\s+'}}`, 1)},
		{sql, `--csv-delimiter \s+ --csv-escape \`, strings.Replace(queryJobYAML, "]}", `], csv: {delimiter: '\s+', escape: '\'}}`, 1)},
		{sql, `--csv-delimiter , --csv-decimal ,`, strings.Replace(queryJobYAML, "]}", `], csv: {delimiter: ",", decimal: ","}}`, 1)},
		{sql, `--record-start ^\d`, strings.Replace(queryJobYAML, "]}", `], record_start: '^\d'}`, 1)},
		{sql, "--csv-header=false --union-by-name", strings.Replace(queryJobYAML, "]}", "], csv: {header: false}, union_by_name: true}", 1)},
		{sql, "--max-record 1MiB", strings.Replace(queryJobYAML, "]}", "], max_record_bytes: 1MiB}", 1)},
		{sql, "--output out --overwrite --single", queryJobYAML + "sink: {files: {folder: out, overwrite: true, single: true}}"},
		{sql, "kafka://me@a:1,[::1]:2/t,u?group=g&partitions=0,2&tls=true&mechanism=PLAIN", strings.Replace(queryJobYAML, "]}",
			"], kafka: {brokers: ['a:1', '[::1]:2'], topics: [t, u], user: me, group: g, partitions: [0, 2], tls: true, mechanism: PLAIN}}\nfollow: {}", 1)},
		{sql, "--follow -o kafka://a:1/t.json?key=id", queryJobYAML + "follow: {}\nsink: {kafka: {brokers: ['a:1'], topics: [t.json], key: id}}"},
		{sql, "-o kafka://a:1/t", queryJobYAML + "sink: {kafka: {brokers: ['a:1'], topics: [t]}}"},
		{sql, "--batch 1/10", queryJobYAML + "batch: {batches: 10}"},
		{sql, "--batch 1000,2files", queryJobYAML + "batch: {records: 1000, files: 2}"},
		{sql, "--follow --batch 500 --delay 5s", queryJobYAML + "follow: {}\nbatch: {records: 500, delay: 5s}"},
		{sql, "--batch 100 --delay 500ms", queryJobYAML + "batch: {records: 100, delay: 500ms}"},
		{sql, "--follow --delay 1m --latency 1m", queryJobYAML + "follow: {latency: 1m}\nbatch: {delay: 1m}"},
		{sql, "--batch 16MiB", queryJobYAML + "batch: {bytes: 16MiB}"},
		{sql, "--batch 1file --batch 9B", queryJobYAML + "batch: {bytes: 9, files: 1}"},
		{sql, "--csv-date-format %d.%m.%Y_%H --csv-date-format %d.%m.%Y",
			strings.Replace(queryJobYAML, "]}", "], csv: {date_format: '%d.%m.%Y', timestamp_format: '%d.%m.%Y_%H'}}", 1)},
		{sql, "--start-after 1m30s", queryJobYAML + "start_after: 1m30s"},
		{sql, "--retries 0 --timeout 5s --deadline 1d", queryJobYAML + "retries: 0\nlimits: {batch_timeout: 5s, deadline: 1d}"},
		{sql, "--max-bad 7 --concurrency 1", queryJobYAML + "limits: {max_bad: 7, concurrency: 1}"},
		{sql, "--name n", queryJobYAML + "name: n"},
		{[]string{"--function", "words", "-", "b"}, "", "source: {files: ['-', b]}\nstages: [{function: words}]"},
		{command, "--ok-exit 0,1 --shell", strings.Replace(programJobYAML, "%", "ok_exit: [0, 1], shell: true", 1)},
		{command, "--command-format json --command-output lines", strings.Replace(programJobYAML, "%", "input_format: json, output_format: lines", 1)},
		{command, "--warm --env A=1 --env B=x=y", strings.Replace(programJobYAML, "%", `warm: true, env: {A: "1", B: x=y}`, 1)},
		{nil, "a --command x --shell --sql y --function f --cpus 2 --command z --ok-exit 1 --name n", "name: n\nsource: {files: [a]}\n" +
			"stages: [{command: x, command_options: {shell: true}}, {sql: y}, {function: f, cpus: 2}, {command: z, command_options: {ok_exit: [1]}}]"},
		{nil, "a --shell --env A=a --command x --env A=b --env B=b --sql y --command z --shell=false", "source: {files: [a]}\n" +
			"stages: [{command: x, command_options: {shell: true, env: {A: b, B: b}}}, {sql: y}, {command: z, command_options: {env: {A: a}}}]"},
		{nil, "a -j 1 --command x -j 2 --retries 0 --function f --rate 5/s --timeout 1m", "source: {files: [a]}\nlimits: {concurrency: 1}\n" +
			"stages: [{command: x, limits: {concurrency: 2, retries: 0}}, {function: f, limits: {rate: 5/s, timeout: 1m}}]"},
		{job, "", fullJobYAML()},
		{job, "--batch 1/4", fullJobYAML("%batch", "batches: 4")},
		{job, "--retries 1 --name n", fullJobYAML("%retries", "1", "%name", "n")},
		{job, "--csv-header", fullJobYAML("%source", ", csv: {header: true}")},
		{job, "--env B=2 --shell", fullJobYAML("%env", `, B: "2"`, "%options", ", shell: true", "%last", `, command_options: {env: {B: "2"}, shell: true}`)},
		{job, "b.csv", strings.Replace(fullJobYAML(), "a.csv", "b.csv", 1)},
	} {
		name := strings.Join(append(test.args[:len(test.args):len(test.args)], test.more), " ")
		got, err := parseCommandLine(append(test.args[:len(test.args):len(test.args)], strings.Fields(test.more)...)...)
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		want, err := jobspec.ParseJob([]byte(test.want), "want")
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		want.TimeZone = LocalTimeZone()
		if !proto.Equal(got.Spec, want) {
			t.Errorf("%s:\n got %s\nwant %s", name, prototext.Format(got.Spec), prototext.Format(want))
		}
	}
}

func TestParse_RejectsInvalidFlags(t *testing.T) {
	for args, want := range map[string]string{
		"":                                  "nothing to do",
		"a.csv":                             "nothing to do",
		"--command x":                       "no input",
		"nowhere.yaml":                      "nowhere.yaml",
		"--sql x --start-after 5x a":        "5s, 1m30s",
		"--sql x --start-after 5 a":         "5s, 1m30s",
		"--sql x --batch many a":            "64MB",
		"--sql x --follow --batch 0s a":     "is not a size",
		"--sql x --follow --batch 500,5s a": "--delay 5s",
		"--sql x --follow --delay 2h a":     "at most 1h",
		"--command x --follow --batch 9 --unordered a": "takes each record alone",
		"--sql x --batch 1/0 a":                        "is not a size",
		"--sql x --batch 1e3files a":                   "is not a size",
		"--sql x --batch 1/3,5 a":                      "keep one",
		"--sql x --call-size 5 a":                      "use --batch N",
		"--python-batches=excel a":                     "one of arrow, numpy",
		"--sql x --retries 99999999999":                "whole number",
		"--sql x --format CSV a":                       "one of lines, csv",
		"--sql x --csv-quote ;; a":                     "one byte",
		"--sql x --csv-header=maybe a":                 "true nor false",
		"--command x --ok-exit 0,256 a":                "256",
		"--command x --ok-exit 0, a":                   "exit status",
		"--command x --env A a":                        "NAME=VALUE",
		"--sql x --table u=a --table u=b a":            "u is given twice",
		"--no-such-flag":                               "no-such-flag",
	} {
		_, err := parseCommandLine(strings.Fields(args)...)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", args, err, want)
		}
	}
}

func TestUntilNow_KeepsOnlyExplicitDelay(t *testing.T) {
	file := filepath.Join(t.TempDir(), "job.yaml")
	stream := "source: {files: [a]}\nstages: [{command: cat}]\nfollow: {}\nbatch: {delay: 5s}"
	if err := os.WriteFile(file, []byte(stream), 0o600); err != nil {
		t.Fatal(err)
	}

	for flags, want := range map[string]time.Duration{"": 0, "--batch 10": 0, "--delay 1s": time.Second} {
		got, err := parseCommandLine(append([]string{file, "--until", "now"}, strings.Fields(flags)...)...)
		if err != nil {
			t.Fatal(err)
		}
		if delay := got.Spec.GetBatch().GetDelay().AsDuration(); delay != want {
			t.Errorf("with %q, the delay is %v, want %v", flags, delay, want)
		}
	}
}
