package source

import (
	"bytes"
	"encoding/csv"
	"io"
	"slices"
	"strconv"
	"strings"
	"unicode"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// This file guesses the format of a text from its content. The heuristics are conservative, because mistaking a log for
// CSV would consume its first line as a header. A text counts as CSV only if its records have a uniform number of
// fields and its first record looks like column names, or if it is one word above a column of numbers. Anything else
// that isn't JSON is read as lines.

// FormatGuess is the format that the first bytes of a text suggest. It is used for files whose names don't show a
// format, and for the output of programs.
type FormatGuess struct {
	// Format is JSON if the text begins with objects or an array, CSV if it is a table with a header, and otherwise
	// the format "lines".
	Format pb.Format
	// Delimiter separates the fields of CSV.
	Delimiter rune
	// HasNumbersBelowHeader is true if a CSV column has numbers below its name, which is strong evidence of a header.
	HasNumbersBelowHeader bool
}

// GuessTextFormat guesses a text's format. It looks at sniffBytes bytes, or at all of start if the lines are that long.
func GuessTextFormat(start []byte) FormatGuess {
	if head := start[:min(len(start), sniffBytes)]; !hasTooFewLinesToSniff(head) || startsWithJSONObjectLine(head) {
		start = head
	}
	text := bytes.TrimLeft(start, " \t\r\n")
	opensJSON := bytes.HasPrefix(text, []byte("[")) || bytes.HasPrefix(text, []byte("{"))
	if startsWithJSONObjectLine(start) || opensJSON && isValidJSONPrefix(text) {
		return FormatGuess{Format: pb.Format_FORMAT_JSON}
	}

	records, delimiter := parseUniformRecords(text)
	if found, aboveNumbers := detectHeader(records); found {
		return FormatGuess{Format: pb.Format_FORMAT_CSV, Delimiter: delimiter, HasNumbersBelowHeader: aboveNumbers}
	}
	if isColumnOfNumbers(text) {
		return FormatGuess{Format: pb.Format_FORMAT_CSV, Delimiter: ','}
	}
	return FormatGuess{Format: pb.Format_FORMAT_LINES}
}

// isColumnOfNumbers reports whether a text is one word above lines that are all numbers. Nothing else shows that a
// table with one column has a header.
func isColumnOfNumbers(text []byte) bool {
	if len(text) >= sniffBytes/2 { // the text may be truncated, so drop its last line
		text = TrimPartialLine(text)
	}
	lines := strings.Split(strings.TrimSpace(string(text)), "\n")
	isText := func(line string) bool { return !new(textreader.Dialect).IsNumber(strings.TrimSpace(line)) }
	name := strings.TrimSpace(lines[0])
	return len(lines) > 1 && looksLikeColumnName(name) && isText(name) && !strings.Contains(name, " ") &&
		!slices.ContainsFunc(lines[1:], isText)
}

// hasTooFewLinesToSniff reports whether the first sniffBytes bytes of a text hold too few lines to show a table.
func hasTooFewLinesToSniff(head []byte) bool {
	return len(head) == sniffBytes && bytes.Count(head, []byte("\n")) < 2
}

// DetectTextFormat is like GuessTextFormat, but also recognizes tables as people save them. If asLines is true, the
// result is JSON only if the first line consists of objects, and otherwise "lines".
func DetectTextFormat(start []byte, asLines bool) pb.Format {
	switch start = textreader.WithLineFeeds(bom.Trim(start)); {
	case !asLines && isUntidyTable(start):
		return pb.Format_FORMAT_CSV
	case !asLines:
		return GuessTextFormat(start).Format
	case startsWithJSONObjectLine(start):
		return pb.Format_FORMAT_JSON
	}
	return pb.Format_FORMAT_LINES
}

// isUntidyTable reports whether a text is a table with a clear header once its title rows, its blank lines and the
// repetitions of its header are left out. It returns false if the text has no such lines.
func isUntidyTable(start []byte) bool {
	if len(start) >= sniffBytes/2 { // the text may be truncated, so drop its last line
		start = TrimPartialLine(start)
	}

	var table, header []byte
	for line := range bytes.Lines(start) {
		content := bytes.TrimSpace(bom.Trim(line))
		switch {
		case len(content) == 0, bytes.Equal(content, header):
		case header != nil:
			table = append(table, line...)
		case !mayBeTitleRow(string(textreader.TrimLineEnd(line))):
			header = content
			table = append(table, line...)
		}
	}
	if len(table) == len(start) {
		return false
	}

	guess := GuessTextFormat(table)
	names := strings.Split(strings.ReplaceAll(string(header), `"`, ""), string(guess.Delimiter))
	isClear := guess.HasNumbersBelowHeader || len(names) == 1 || slices.ContainsFunc(names, textreader.IsCommonColumnName)
	return guess.Format == pb.Format_FORMAT_CSV && isClear
}

// mayBeTitleRow reports whether some delimiter splits a line into fields that are mostly empty.
func mayBeTitleRow(line string) bool {
	return strings.ContainsFunc(guessedDelimiters, func(delimiter rune) bool {
		fields := strings.Split(line, string(delimiter))
		return textreader.IsMostlyEmpty(fields, len(fields))
	})
}

// guessedDelimiters are the delimiters with which a text may count as a table.
const guessedDelimiters = ",\t;|"

// MostFrequentDelimiter returns the likeliest delimiter of a line that may be a header, or "" if the line has none.
func MostFrequentDelimiter(line []byte) (best string) {
	bestCount := 0
	for _, delimiter := range strings.Split(guessedDelimiters, "") {
		if count := bytes.Count(line, []byte(delimiter)); count > bestCount {
			best, bestCount = delimiter, count
		}
	}
	return best
}

// FirstStepTakesRawBytes reports whether a job's first step is a program that receives its input unchanged. In that
// case, the first line must not be guessed to be a header.
func FirstStepTakesRawBytes(spec *pb.JobSpec) bool {
	if len(spec.GetStages()) == 0 {
		return false
	}
	first := spec.GetStages()[0]
	if first.GetCommandOptions().GetEachLine() {
		return len(placeholder.CandidateColumnNames(first.GetCommand()+" "+jobspec.PerItemOutputPattern(spec))) == 0
	}
	options := first.GetCommandOptions()
	return first.GetCommand() != "" && !formats.Lookup(options.GetInputFormat()).HasColumns() && !options.GetWarm()
}

// FirstStepRunsPerLine reports whether a job's first step is a program that runs for each line, and uses no column's
// name.
func FirstStepRunsPerLine(spec *pb.JobSpec) bool {
	return FirstStepTakesRawBytes(spec) && spec.GetStages()[0].GetCommandOptions().GetEachLine()
}

// FirstStepKeepsOwnBytes reports whether a job's first step is a program that reads its input's own bytes, including
// any byte order mark.
func FirstStepKeepsOwnBytes(spec *pb.JobSpec) bool {
	return FirstStepTakesRawBytes(spec) && !FirstStepRunsPerLine(spec)
}

// UsesPositionalColumns is like FirstStepRunsPerLine, for a command that has both {1} and {2}.
func UsesPositionalColumns(spec *pb.JobSpec) bool {
	two := make(placeholder.ColumnNames, 2)
	return FirstStepRunsPerLine(spec) &&
		two.ReferencesColumn(spec.GetStages()[0].GetCommand(), 0) && two.ReferencesColumn(spec.GetStages()[0].GetCommand(), 1)
}

// parseUniformRecords returns the first records of a text and their delimiter if it looks like a table, and otherwise
// nil. It looks like a table if some delimiter splits the first record into several fields, and nine in ten records
// into the same number.
func parseUniformRecords(text []byte) (best [][]string, bestDelimiter rune) {
	const maxRecords = 50
	if len(text) >= sniffBytes/2 { // the text may be truncated, so drop its last record
		text = TrimPartialLine(text)
	}

	first, _, _ := bytes.Cut(text, []byte("\n"))
	for _, delimiter := range guessedDelimiters {
		if !bytes.ContainsRune(first, delimiter) {
			continue
		}

		r := csv.NewReader(bytes.NewReader(text))
		r.Comma = delimiter
		r.LazyQuotes = true
		var records [][]string
		uneven := 0
		for range maxRecords {
			record, err := r.Read()
			if err == io.EOF {
				break
			} else if err != nil { // usually a different number of fields than the first record has
				uneven++
				continue
			}
			records = append(records, record)
		}

		// If several delimiters fit, prefer the one that yields the most fields.
		even := len(records) > 1 && len(records[0]) > 1 && uneven <= len(records)/9
		if even && (best == nil || len(records[0]) > len(best[0])) {
			best = records
			bestDelimiter = delimiter
		}
	}
	return best, bestDelimiter
}

// detectHeader reports whether the first record is a header. The fields of a header must be distinct names. In
// addition, one of two things must hold: some column has numbers in the later records, or every name is a single
// word that doesn't recur in the later records.
func detectHeader(records [][]string) (found, aboveNumbers bool) {
	if records == nil {
		return false, false
	}
	areUniqueWords := true
	for i, name := range records[0] {
		if i == 0 && name == "" { // allow an empty first name, which pandas writes above its row numbers
			continue
		}
		if !looksLikeColumnName(strings.TrimSpace(name)) || slices.Contains(records[0][:i], name) {
			return false, false
		}
		repeats := slices.ContainsFunc(records[1:], func(record []string) bool { return strings.TrimSpace(record[i]) == name })
		aboveNumbers = aboveNumbers || isMostlyNumericColumn(records[1:], i)
		areUniqueWords = areUniqueWords && !repeats && !strings.Contains(name, " ")
	}
	return aboveNumbers || areUniqueWords, aboveNumbers
}

// isMostlyNumericColumn reports whether most values of a column are numbers.
func isMostlyNumericColumn(records [][]string, column int) bool {
	numbers := 0
	texts := 0
	for _, record := range records {
		value := strings.TrimSpace(record[column])
		if _, err := strconv.ParseFloat(value, 64); err == nil {
			numbers++
		} else if value != "" {
			texts++
		}
	}
	return numbers > texts
}

// headerlessFieldCount returns the number of fields per line if a text may be a table without a header, and otherwise
// 0. Many logs have one comma per line, so a table with only two columns must have a numeric column.
func headerlessFieldCount(text []byte) int {
	records, _ := parseUniformRecords(text)
	if records == nil || len(records[0]) == 2 && !isMostlyNumericColumn(records, 0) && !isMostlyNumericColumn(records, 1) {
		return 0
	}
	return len(records[0])
}

// looksLikeColumnName reports whether a field could be a column name. It rejects the times, addresses and paths that
// occur in logs.
func looksLikeColumnName(field string) bool {
	const longest = 64
	odd := func(c rune) bool {
		return !unicode.In(c, unicode.Letter, unicode.Mark, unicode.Number, unicode.Sc) && !strings.ContainsRune(" _.-/()[]%#?&'°", c)
	}
	begins := strings.IndexFunc(field, func(c rune) bool { return unicode.IsLetter(c) || c == '_' || c == '#' }) == 0
	return begins && len(field) <= longest && !strings.ContainsFunc(field, odd)
}
