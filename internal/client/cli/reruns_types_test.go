package cli

import (
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
)

func TestColumnsWithoutValuesWarnWhenFirstStored(t *testing.T) {
	needSQL(t)
	for _, c := range []struct{ extension, empty, numbers, columns, value string }{
		{"csv", "id,v,w\n1,,\n", "id,v,w\n2,9,\n3,10,\n", "v, w", "v"},
		{
			"jsonl", `{"id":1,"tags":[],"user":{"age":null,"name":"a"}}` + "\n",
			`{"id":2,"tags":[7],"user":{"age":9}}` + "\n" + `{"id":3,"user":{"age":10}}` + "\n", "tags, user.age", `"user".age`,
		},
	} {
		for _, format := range []string{"parquet", "delta"} {
			t.Run(c.extension+" to "+format, func(t *testing.T) {
				w := newInProcessWorld(t, map[string]string{"in/1." + c.extension: c.empty})
				run := "run --incremental 'FROM input' in --output-format " + format + " -o "
				warning := w.provoke(w.words(run+"out/ -q"), note.EmptyAsText)
				if got := warning.GetValues()["columns"]; got != c.columns {
					t.Errorf("the warning names %s, want %s", got, c.columns)
				}
				declared := append(w.words(run+"declared/"), warning.GetRemedies()[0].GetFlags()...)
				w.want(w.run("", declared...), 0, "")
				w.write("in/2."+c.extension, strings.Replace(c.empty, "1", "4", 1))
				w.wantSilence(run + "out/")

				w.write("in/3."+c.extension, c.numbers)
				w.provoke(w.words(run+"out/ -q"), note.NumbersAsText)
				w.want(w.run("", declared...), 0, "")
				w.lacksNote(run+"other/", note.NumbersAsText)
				for _, output := range []string{"declared", "other"} {
					w.want(w.line("run 'SELECT max("+c.value+")::INT n FROM input' --output-format csv "+output), 0, "n\n10\n")
				}
			})
		}
	}
}

func TestRealTextAndUnstoredColumnsNeedNoWarning(t *testing.T) {
	needSQL(t)
	w := newInProcessWorld(t, nil)
	for i, value := range []string{`"x"`, "null", "7"} {
		w.write("in/"+"abc"[i:i+1]+".jsonl", strings.ReplaceAll(`{"v":?,"s":{"v":?},"unused":null}`, "?", value)+"\n")
		w.wantSilence("run --incremental 'SELECT v, s FROM input' in -o 'out/*.parquet'")
		w.lacksNote("run --incremental 'SELECT v, unused FROM input' in -o 'text/*.csv'", note.EmptyAsText)
	}
}

func TestAppendingNumbersToTextGetsANote(t *testing.T) {
	needSQL(t)
	for _, format := range []string{"parquet", "delta"} {
		w := newInProcessWorld(t, nil)
		run := "run --append -o out/ --output-format " + format + " --sql "
		w.wantSilence(run + `"SELECT 'x' v, [{'a': 'x'}] s"`)
		w.want(w.line(run+`"SELECT 15 v, [{'a': 7}] s" -q`), 0, "", `numbers in "v"`, `numbers in "s.a"`)
		w.wantSilence(run + `"SELECT NULL::INT v, [{'a': 7::VARCHAR}] s"`)
	}
}

func TestAnEmptyListThatArrivesLaterWarns(t *testing.T) {
	needSQL(t)
	for _, format := range []string{"parquet", "delta"} {
		w := newInProcessWorld(t, map[string]string{"in/a.jsonl": `{"id":1}` + "\n"})
		run := "run --incremental 'FROM input' in -o out/ --output-format " + format
		w.lacksNote(run, note.EmptyAsText)
		w.write("in/b.jsonl", `{"id":2,"tags":[]}`+"\n")
		w.provoke(w.words(run), note.EmptyAsText)
	}
}

func TestRenamedColumnsWithoutValuesWarn(t *testing.T) {
	needSQL(t)
	record := func(value string) string {
		return strings.ReplaceAll(`{"v":?,"u":{"age":?,"name":"a","unused":null}}`, "?", value) + "\n"
	}
	for _, format := range []string{"parquet", "delta"} {
		for _, path := range []string{"u.age", "v"} {
			w := newInProcessWorld(t, map[string]string{"in/1.jsonl": record("null")})
			start := "run --incremental in --output-format " + format
			run := start + " --sql 'SELECT " + path + " AS w FROM input' -o "
			typed := start + " --sql 'SELECT u.name, u.age::INT n FROM input WHERE u.unused IS NULL' -o typed/"
			warning := w.provoke(w.words(run+"out/"), note.EmptyAsText)
			if got := warning.GetValues()["columns"]; got != path {
				t.Errorf("the warning names %s, want %s", got, path)
			}
			declared := append(w.words(run+"declared/"), warning.GetRemedies()[0].GetFlags()...)
			w.want(w.run("", declared...), 0, "")
			w.wantSilence(typed)
			w.write("in/2.jsonl", record("null")+record("null"))
			w.wantSilence(run + "out/")

			w.write("in/3.jsonl", record("9")+record("10"))
			w.provoke(w.words(run+"out/"), note.NumbersAsText)
			w.wantSilence(typed)
			w.want(w.run("", declared...), 0, "")
			w.want(w.line("run 'SELECT max(w)::INT n FROM input' --output-format csv declared"), 0, "n\n10\n")
		}
	}
}
