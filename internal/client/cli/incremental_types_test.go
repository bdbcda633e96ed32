package cli

import (
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
)

func TestEmptyColumns_WarnWhenFirstStored(t *testing.T) {
	skipWithoutSQL(t)
	for _, c := range []struct{ extension, empty, numbers, columns, value string }{
		{"csv", "id,v,w\n1,,\n", "id,v,w\n2,9,\n3,10,\n", "v, w", "v"},
		{
			"jsonl", `{"id":1,"tags":[],"user":{"age":null,"name":"a"}}` + "\n",
			`{"id":2,"tags":[7],"user":{"age":9}}` + "\n" + `{"id":3,"user":{"age":10}}` + "\n", "tags, user.age", `"user".age`,
		},
	} {
		for _, format := range []string{"parquet", "delta"} {
			t.Run(c.extension+" to "+format, func(t *testing.T) {
				w := newInProcessWorkspace(t, map[string]string{"in/1." + c.extension: c.empty})
				run := "run --incremental 'FROM input' in --output-format " + format + " -o "
				warning := w.runAndWantNotes(w.splitArgs(run+"out/ -q"), note.EmptyAsText)
				if got := warning.GetValues()["columns"]; got != c.columns {
					t.Errorf("the warning names %s, want %s", got, c.columns)
				}
				declared := append(w.splitArgs(run+"declared/"), warning.GetRemedies()[0].GetFlags()...)
				w.want(w.run("", declared...), 0, "")
				w.writeFile("in/2."+c.extension, strings.Replace(c.empty, "1", "4", 1))
				w.runAndWantNoOutput(run + "out/")

				w.writeFile("in/3."+c.extension, c.numbers)
				w.runAndWantNotes(w.splitArgs(run+"out/ -q"), note.NumbersAsText)
				w.want(w.run("", declared...), 0, "")
				w.runAndWantNoNote(run+"other/", note.NumbersAsText)
				for _, output := range []string{"declared", "other"} {
					w.want(w.runLine("run 'SELECT max("+c.value+")::INT n FROM input' --output-format csv "+output), 0, "n\n10\n")
				}
			})
		}
	}
}

func TestEmptyColumns_DoNotWarnIfTextOrNotStored(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, nil)
	for i, value := range []string{`"x"`, "null", "7"} {
		w.writeFile("in/"+"abc"[i:i+1]+".jsonl", strings.ReplaceAll(`{"v":?,"s":{"v":?},"unused":null}`, "?", value)+"\n")
		w.runAndWantNoOutput("run --incremental 'SELECT v, s FROM input' in -o 'out/*.parquet'")
		w.runAndWantNoNote("run --incremental 'SELECT v, unused FROM input' in -o 'text/*.csv'", note.EmptyAsText)
	}
}

func TestAppend_WarnsOfNumbersInTextColumn(t *testing.T) {
	skipWithoutSQL(t)
	for _, format := range []string{"parquet", "delta"} {
		w := newInProcessWorkspace(t, nil)
		run := "run --append -o out/ --output-format " + format + " --sql "
		w.runAndWantNoOutput(run + `"SELECT 'x' v, [{'a': 'x'}] s"`)
		w.want(w.runLine(run+`"SELECT 15 v, [{'a': 7}] s" -q`), 0, "", `numbers in "v"`, `numbers in "s.a"`)
		w.runAndWantNoOutput(run + `"SELECT NULL::INT v, [{'a': 7::VARCHAR}] s"`)
	}
}

func TestEmptyColumns_WarnOfEmptyListInLaterRun(t *testing.T) {
	skipWithoutSQL(t)
	for _, format := range []string{"parquet", "delta"} {
		w := newInProcessWorkspace(t, map[string]string{"in/a.jsonl": `{"id":1}` + "\n"})
		run := "run --incremental 'FROM input' in -o out/ --output-format " + format
		w.runAndWantNoNote(run, note.EmptyAsText)
		w.writeFile("in/b.jsonl", `{"id":2,"tags":[]}`+"\n")
		w.runAndWantNotes(w.splitArgs(run), note.EmptyAsText)
	}
}

func TestEmptyColumns_WarnWhenRenamed(t *testing.T) {
	skipWithoutSQL(t)
	record := func(value string) string {
		return strings.ReplaceAll(`{"v":?,"u":{"age":?,"name":"a","unused":null}}`, "?", value) + "\n"
	}
	for _, format := range []string{"parquet", "delta"} {
		for _, path := range []string{"u.age", "v"} {
			w := newInProcessWorkspace(t, map[string]string{"in/1.jsonl": record("null")})
			start := "run --incremental in --output-format " + format
			run := start + " --sql 'SELECT " + path + " AS w FROM input' -o "
			typed := start + " --sql 'SELECT u.name, u.age::INT n FROM input WHERE u.unused IS NULL' -o typed/"
			warning := w.runAndWantNotes(w.splitArgs(run+"out/"), note.EmptyAsText)
			if got := warning.GetValues()["columns"]; got != path {
				t.Errorf("the warning names %s, want %s", got, path)
			}
			declared := append(w.splitArgs(run+"declared/"), warning.GetRemedies()[0].GetFlags()...)
			w.want(w.run("", declared...), 0, "")
			w.runAndWantNoOutput(typed)
			w.writeFile("in/2.jsonl", record("null")+record("null"))
			w.runAndWantNoOutput(run + "out/")

			w.writeFile("in/3.jsonl", record("9")+record("10"))
			w.runAndWantNotes(w.splitArgs(run+"out/"), note.NumbersAsText)
			w.runAndWantNoOutput(typed)
			w.want(w.run("", declared...), 0, "")
			w.want(w.runLine("run 'SELECT max(w)::INT n FROM input' --output-format csv declared"), 0, "n\n10\n")
		}
	}
}
