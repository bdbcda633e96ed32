package cli

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

var inputSeedFlag = flag.Uint64("input-seed", 0, "the only seed of TestFormatDetection_IsIndependentOfQueryAndBatches")

// randomText is the content of a file, or the output of a program's invocation.
type randomText struct {
	format  string // csv, json or plain
	lines   []string
	records []map[string]string // nil for plain text
}

// randomInput is a set of files, a way to read them, and the table that must result.
type randomInput struct {
	files map[string]string
	// args name the files, and the program that prints them, if there is one.
	args []string
	// identitySteps are steps that change no record of this input.
	identitySteps [][]string

	wantColumns []string
	wantRecords []map[string]string
	// absentColumn is a column that another format would have, and wantSuggestedFlag is the flag that the error must
	// suggest if a query names that column.
	absentColumn, wantSuggestedFlag string
}

// newRandomText formats records whose first column has numbers, and whose other columns have words.
func newRandomText(r *rand.Rand, textFormat string, columns []string, delimiter string, rows int) randomText {
	words := []string{"ann", "bob", "cy", "error", "info", "main.go"}
	text := randomText{format: textFormat}
	if textFormat == "csv" {
		text.lines = []string{strings.Join(columns, delimiter)}
	}
	for range rows {
		record := map[string]string{}
		var fields, members []string
		for i, name := range columns {
			value := words[r.IntN(len(words))]
			member := strconv.Quote(value)
			if i == 0 {
				value = strconv.Itoa(7 + r.IntN(5))
				member = value
			}
			record[name] = value
			fields = append(fields, value)
			members = append(members, strconv.Quote(name)+":"+member)
		}
		switch textFormat {
		case "csv":
			text.lines = append(text.lines, strings.Join(fields, delimiter))
		case "json":
			text.lines = append(text.lines, "{"+strings.Join(members, ",")+"}")
		default:
			text.lines = append(text.lines, strings.Join(fields, " "))
			continue
		}
		text.records = append(text.records, record)
	}
	return text
}

// randomInputKinds lists the ways to read files. The first file has the first of a kind's formats, and each other file
// may have any of them.
var randomInputKinds = []struct {
	extension, program string
	spellings          []string
}{
	{".log", "", []string{"json"}},
	{".txt", "", []string{"csv"}},
	{".log", "", []string{"plain", "csv", "json"}},
	{".csv", "", []string{"csv"}},
	{".jsonl", "", []string{"json"}},
	{"", "", []string{"csv"}},
	{"", "", []string{"json"}},
	{"", "", []string{"csv", "plain"}},
	{".csv", "cat", []string{"csv"}},
	{".log", "cat", []string{"json", "plain"}},
	{".txt", "cat {}", []string{"csv"}},
	{"", "cat {}", []string{"json", "csv"}},
	{".log", "cat {}", []string{"csv", "plain"}},
	{"", "cat {}", []string{"plain", "csv", "json"}},
	{".txt", "cp {} {out}", []string{"csv", "json"}},
}

func newRandomInput(r *rand.Rand, seed uint64) *randomInput {
	kind := randomInputKinds[seed%uint64(len(randomInputKinds))]
	columns := []string{"line", "id", "level"}
	if kind.program != "" && kind.program != "cat" {
		columns = append(columns, "filename")
	}
	r.Shuffle(len(columns), func(i, j int) { columns[i], columns[j] = columns[j], columns[i] })
	columns = columns[:2+r.IntN(len(columns)-1)]
	delimiter := []string{",", ",", "\t", ";", "|"}[r.IntN(5)]

	in := &randomInput{files: map[string]string{}}
	var texts []randomText
	for i := range 1 + r.IntN(4) {
		textFormat := kind.spellings[0]
		rows := 2 + r.IntN(6)
		if i > 0 {
			textFormat = kind.spellings[r.IntN(len(kind.spellings))]
			rows = r.IntN(4)
		}
		text := newRandomText(r, textFormat, columns, delimiter, rows)
		name := "f" + strconv.Itoa(i) + kind.extension
		texts = append(texts, text)
		in.files[name] = joinLines(text.lines)
		in.args = append(in.args, name)
	}

	isNamedLines := kind.program == "" && (kind.extension == ".log" || kind.extension == ".txt")
	in.setExpectedTable(texts, columns, isNamedLines || hasPlainText(texts))
	in.wantSuggestedFlag = "--format"
	if isNamedLines && len(kind.spellings) == 1 {
		in.wantSuggestedFlag += " " + kind.spellings[0]
	}
	in.identitySteps = [][]string{{"--sql", "FROM input"}, {"--sql", "SELECT * FROM input WHERE true"}}
	if _, err := exec.LookPath("python3"); err == nil {
		in.files["same.py"] = "def same(record): return record\n"
		in.identitySteps = append(in.identitySteps, []string{"--python", "same.py:same"})
	}
	if kind.program != "" {
		in.args = append(in.args, "--command", kind.program)
		in.wantSuggestedFlag = "--command-output"
	} else if kind.extension == ".csv" || kind.extension == ".jsonl" {
		in.identitySteps = append(in.identitySteps, []string{"--command", "cat"})
	}
	return in
}

// hasPlainText reports whether some text is no table. A header alone is a table only beside CSV with records.
func hasPlainText(texts []randomText) bool {
	hasRows := slices.ContainsFunc(texts, func(t randomText) bool { return t.format == "csv" && len(t.records) > 0 })
	return slices.ContainsFunc(texts, func(t randomText) bool {
		return t.format == "plain" && len(t.lines) > 0 || t.format == "csv" && !hasRows
	})
}

// setExpectedTable sets the table that the texts must give.
func (in *randomInput) setExpectedTable(texts []randomText, columns []string, asLines bool) {
	if !asLines {
		in.wantColumns = columns
		for _, text := range texts {
			in.wantRecords = append(in.wantRecords, text.records...)
		}
		if !slices.Contains(columns, "line") {
			in.absentColumn = "line"
		}
		return
	}
	in.wantColumns = []string{"line"}
	in.absentColumn = "id"
	if !slices.Contains(columns, "id") {
		in.absentColumn = "level"
	}
	for _, text := range texts {
		for _, line := range text.lines {
			in.wantRecords = append(in.wantRecords, map[string]string{"line": line})
		}
	}
}

func joinLines(lines []string) (text string) {
	for _, line := range lines {
		text += line + "\n"
	}
	return text
}

// queriesWithResults returns queries, each with its expected result as lines. Some name a column, and some reach it
// without its name.
func (in *randomInput) queriesWithResults(r *rand.Rand) (list [][2]string) {
	at := r.IntN(len(in.wantColumns))
	if line := slices.Index(in.wantColumns, "line"); line >= 0 && r.IntN(2) == 0 {
		at = line
	}
	column := in.wantColumns[at]
	var values []string
	for _, record := range in.wantRecords {
		values = append(values, record[column])
	}
	wanted := values[r.IntN(len(values))]
	matches := slices.DeleteFunc(slices.Clone(values), func(v string) bool { return v != wanted })
	count := strconv.Itoa(len(values))
	return [][2]string{
		{"SELECT count(*) FROM input", count + "\n"},
		{"SELECT count(*) FROM input line", count + "\n"},
		{"SELECT count(*), count(" + column + ") FROM input", count + "\t" + count + "\n"},
		{"SELECT count(*) FROM input WHERE " + column + "::VARCHAR = '" + wanted + "'", strconv.Itoa(len(matches)) + "\n"},
		{"SELECT " + column + " FROM input", joinLines(values)},
		{"SELECT #" + strconv.Itoa(at+1) + " FROM input", joinLines(values)},
	}
}

// randomRunArgs returns a command line for a query, with a random batch size, and often with an identity step.
func (in *randomInput) randomRunArgs(r *rand.Rand, query string) []string {
	args := append([]string{"run", "--output-format", "lines"}, in.args...)
	runsPerFile := slices.ContainsFunc(in.args, func(arg string) bool { return strings.Contains(arg, "{}") })
	if size := []string{"", "1", "3", "1files"}[r.IntN(4)]; size != "" && !runsPerFile {
		args = append(args, "--batch", size)
	}
	if r.IntN(2) == 0 {
		args = append(args, in.identitySteps[r.IntN(len(in.identitySteps))]...)
	}
	return append(args, "--sql", query)
}

// The words of a query, the borders of batches and an identity step must not change the table that an input gives.
func TestFormatDetection_IsIndependentOfQueryAndBatches(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	first, count := uint64(1), uint64(longtest.Size(1, 4)*len(randomInputKinds))
	if *inputSeedFlag > 0 {
		first, count = *inputSeedFlag, 1
	}
	for seed := first; seed < first+count; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 0))
			in := newRandomInput(r, seed)
			w := newInProcessWorkspace(t, in.files)
			fail := func(args []string, got commandResult, want string) {
				t.Fatalf("%q over %q\ngave status %d and %q, want %s\n%s\nto repeat: LONG_TESTS=1 go test ./internal/client/cli -run TestFormatDetection_IsIndependentOfQueryAndBatches -input-seed=%d",
					args, in.files, got.exitStatus, got.stdout, want, got.stderr, seed)
			}
			for _, question := range in.queriesWithResults(r) {
				args := in.randomRunArgs(r, question[0])
				if got := w.run("", args...); got.exitStatus != 0 || got.stdout != question[1] {
					fail(args, got, strconv.Quote(question[1]))
				}
			}
			if in.absentColumn != "" {
				args := slices.Concat([]string{"run"}, in.args, []string{"--sql", "SELECT count(" + in.absentColumn + ") FROM input"})
				if got := w.run("", args...); got.exitStatus != 1 || !strings.Contains(got.stderr, in.wantSuggestedFlag) {
					fail(args, got, "a failure that advises "+in.wantSuggestedFlag)
				}
			}
		})
	}
}
