package cli

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/parquet/compress"
	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/spf13/pflag"

	"github.com/millrace/millrace/internal/client/cli/settings"
)

func TestFlags_AreRepeatableOrRejectRepeats(t *testing.T) {
	for _, cmd := range allSubcommands(newTestApp(t).rootCommand()) {
		if cmd.HasParent() && (cmd.PersistentPreRunE != nil || cmd.PersistentPreRun != nil) {
			t.Errorf("%s replaces the root's check of repeated flags", cmd.CommandPath())
		}
		cmd.Flags().VisitAll(func(flag *pflag.Flag) {
			err := settings.CheckRepeatedFlags(cmd.Flags(), []string{"--" + flag.Name + "=1", "--" + flag.Name + "=0"})
			if repeats := settings.IsRepeatable(flag) || strings.Contains(flag.Usage, "repeatable"); repeats != (err == nil) {
				t.Errorf("%s --%s: %v", cmd.CommandPath(), flag.Name, err)
			}
		})
	}
}

func TestFlags_RepeatErrorNamesFlag(t *testing.T) {
	w := newInProcessWorkspace(t, map[string]string{"a": "1\n"})
	for args, want := range map[string]string{
		"run --sql x --command x --cpus 1 --cpus 2 a":                          "step 2: --cpus is given twice",
		"run --cpus 1 --command x --cpus 2 a":                                  "--cpus is given twice, but takes one value: keep one",
		"run --command cat -o a.csv --output=b.parquet a":                      "--output (-o) is given twice",
		"run --sql x --partition-by a --partition-by b":                        "join the values with commas",
		"--log info list --log debug":                                          "--log is given twice",
		"run --sql x --table-option t.format=csv --table-option t.format=json": "t.format is given twice",
	} {
		w.want(w.run("", strings.Fields(args)...), 2, "", want)
	}
	w.want(w.run("", strings.Fields("run -q -q --env A=1 --env B=2 --command echo ::: -oa -ob")...), 0, "-oa\n-ob\n")
}

func TestFlags_TextOptionsAreRejectedForParquet(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{
		"d.csv":     "n,m\n1,2\n",
		"job.yaml":  "source: {files: [p.parquet], ignore_errors: true}\nstages: [{sql: FROM input}]\n",
		"join.yaml": "source: {ignore_errors: true}\nstages: [{sql: FROM 'p.parquet' NATURAL JOIN 'd.csv'}]\n",
	})
	w.want(w.run("", "run", "FROM input", "d.csv", "-o", "p.parquet"), 0, "")
	w.want(w.run("", "run", "FROM input", "p.parquet", "--encoding", "latin-1"), 1, "", "--encoding", "only be used with text")
	w.want(w.run("", "run", "job.yaml"), 1, "", "ignore_errors", "only be used with text")
	w.want(w.run("", "run", "join.yaml", "--encoding", "latin-1"), 0, "n,m\n1,2\n")
	w.want(w.run("", "run", "FROM input NATURAL JOIN 'p.parquet'", "d.csv", "--encoding", "latin-1"), 0, "n,m\n1,2\n")
}

func TestFlags_ApplyOrAreRejectedInStream(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"d.csv": "y,m\n2026,1\n2026,2\n"})
	run := func(flags string) commandResult {
		return w.run(w.readFile("d.csv"), append([]string{"run", "-q", "--follow", "--format", "csv", "FROM input", "-"}, strings.Fields(flags)...)...)
	}
	w.want(run("--late 1m"), 1, "", "--late", "time window")
	w.want(w.run("", "run", "--follow", "--dry-run", "--late", "1m", "SELECT DISTINCT ON (y) * FROM input", "d.csv"), 1, "", "ORDER BY ts")
	w.want(run("--batch 1MB"), 2, "", "--batch", "not streams")
	w.want(run("--results final"), 1, "", "--results", "groups records")
	w.want(run("-o text/ --compression snappy"), 1, "", "for Parquet output")
	w.want(run("-o o/ --output-format parquet --compression zstd --row-group-size 1"), 0, "")
	paths, _ := filepath.Glob(filepath.Join(w.dir, "o", "*.parquet"))
	if len(paths) != 1 {
		t.Fatalf("got the files %v, want one", paths)
	}
	written, err := file.OpenParquetFile(paths[0], false)
	if err != nil {
		t.Fatal(err)
	}
	defer written.Close()
	column, err := written.MetaData().RowGroup(0).ColumnChunk(0)
	if err != nil {
		t.Fatal(err)
	}
	if written.NumRowGroups() != 2 || column.Compression() != compress.Codecs.Zstd {
		t.Errorf("got %d row groups in %v, want 2 in zstd", written.NumRowGroups(), column.Compression())
	}
}
