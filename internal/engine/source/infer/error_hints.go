package infer

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// When a query fails because a column is missing or has the wrong type, the real cause is often a wrong guess about the
// input, such as a header that was read as a record. This file builds the hints that are appended to such errors. It
// runs only after a failure, so it can afford to read and decode the sample again.

// rereadTextSamples reads the sample of CSV or JSON again. It returns nil for other formats, and after a failure.
func (in *Input) rereadTextSamples(ctx context.Context) []fileSample {
	if formats.Lookup(in.plan.GetFormat()).SchemaSource != formats.InferredSchema {
		return nil
	}
	samples, _ := in.readSamples(ctx)
	return samples
}

// ExplainMissingColumn returns a hint about an option that may be wrong, for a query that uses a missing column. It
// returns "" if no option is suspect.
func (in *Input) ExplainMissingColumn(ctx context.Context) string {
	switch samples := in.rereadTextSamples(ctx); {
	case len(samples) == 0:
	case len(in.Source.GetLists()) > 0:
		return `The lists after ::: are the columns "1", "2" and so on.`
	case in.plan.GetFormat() == pb.Format_FORMAT_CSV:
		return in.explainCSVHeader(samples[0])
	case !in.isFullySampled:
		return "If only later records have this field, declare it, as in --types 'NAME VARCHAR'."
	}
	return ""
}

// explainCSVHeader is the part of ExplainMissingColumn that checks a CSV file's header and delimiter. It returns "" if
// no option is suspect.
func (in *Input) explainCSVHeader(s fileSample) string {
	csv := in.plan.GetCsv()
	name := in.fragmentName(s.fragmentIndex)
	switch userOptions := in.Source.GetCsv(); {
	case !csv.GetHeader() && (userOptions == nil || userOptions.Header == nil):
		reason := fmt.Sprintf("The first line of %s was read as a record, so the columns have no names. If it is the header, use --csv-header; if it is a title, --csv-skip 1.", name)
		if first, _, _ := bytes.Cut(s.Text, []byte("\n")); csv.GetDelimiter() == "," && !bytes.Contains(first, []byte(",")) {
			reason += " One column of numbers with commas needs --csv-decimal ',' or --csv-thousands ','."
		}
		return reason
	case len(in.plan.GetColumns()) == 1 && userOptions.GetDelimiter() == "":
		return fmt.Sprintf("%s was read as one column. If it has more, use --csv-delimiter; if its header is further down, --csv-skip.", name)
	case csv.GetSkip() > userOptions.GetSkip():
		return fmt.Sprintf("The header of %s was found after %s. If it is elsewhere, use --csv-skip.", name, note.FormatCount(int64(csv.GetSkip()), "line"))
	}

	// Decode the sample to find records that don't match the header. Any column will do, and filename always exists.
	if _, bad := in.decodeSampleColumn([]fileSample{s}, &workpb.Column{Name: "filename"}); bad.firstErr != nil {
		return fmt.Sprintf("The header doesn't fit %s: %v. If the header is further down, use --csv-skip.", bad.firstLocation, bad.firstErr)
	}
	isUnnamed := func(c *workpb.Column) bool { return unnamedColumnPattern.MatchString(c.GetName()) }
	if csv.GetHeader() && slices.ContainsFunc(in.plan.GetColumns(), isUnnamed) {
		return fmt.Sprintf("The header of %s has empty names. If that line is a title, or the upper row of a header, use --csv-skip %d.",
			name, csv.GetSkip()+1)
	}
	return ""
}

// unnamedColumnPattern matches the names that columns get if the header has none for them.
var unnamedColumnPattern = regexp.MustCompile(`^column\d+$`)

// ExplainTextColumn looks for a text column that the query uses, and whose values are mostly numbers or times. It
// returns an explanation of why that column is text, or "" if there is no such column.
func (in *Input) ExplainTextColumn(ctx context.Context, query string) string {
	samples := in.rereadTextSamples(ctx)
	for _, c := range in.plan.GetColumns() {
		// The query uses the column if it contains the column's name, or a COLUMNS(...) expression.
		columnReference, err := regexp.Compile(`(?i)(^|\W)(columns\s*\(|` + regexp.QuoteMeta(c.GetName()) + `(\W|$))`)
		isText := c.GetGuessed() && (c.GetType() == "VARCHAR" || c.GetType() == "JSON")
		if err != nil || len(samples) == 0 || !isText || !columnReference.MatchString(query) {
			continue
		}

		notNumber := in.explainRejectedType(c, samples, "DOUBLE", "number")
		notTime := in.explainRejectedType(c, samples, "TIMESTAMP", "time")
		if reason := cmp.Or(notNumber, notTime); reason != "" {
			// Add no final period, which could be mistaken for part of a flag's value.
			return fmt.Sprintf("The column %q is text, %s", c.GetName(), reason)
		}
	}
	return ""
}

// explainRejectedType explains why a text column was not detected as the given type. It returns "" if few of the
// column's values would fit that type.
func (in *Input) explainRejectedType(c *workpb.Column, samples []fileSample, typ, noun string) string {
	// Sort the sampled values into those that fit the type, those that the suggested flags would fix, and the rest.
	fitting, bad := in.decodeSampleColumn(samples, &workpb.Column{Name: c.GetName(), Type: typ})
	isCSV := in.plan.GetFormat() == pb.Format_FORMAT_CSV
	flags := ""
	fixable := 0
	if isCSV {
		flags, fixable = format.SuggestCSVFlags(in.FileOptions.TableNameForHints, bad.mismatchedValues...)
	}
	unfixable := len(bad.mismatchedValues) - fixable
	isMostlyText := fitting+fixable < unfixable

	switch {
	case fitting+len(bad.mismatchedValues) == 0 && !in.isFullySampled:
		return "because it is empty in the first records. Give its type, as in " + in.formatTypesFlag(c, typ)
	case noun == "time" && fixable > 0 && isMostlyText && mayBeTimestamps(bad.mismatchedValues):
		return "and some of its values are not recognized as times: use " + flags
	case fitting+fixable == 0 || isMostlyText:
		return ""
	case len(bad.mismatchedValues) > 0:
		advice := fmt.Sprintf("TRY_CAST(%s AS %s) makes NULL of such values", jobspec.QuoteIdentifierIfNeeded(c.GetName()), typ)
		switch {
		case unfixable == 0:
			advice = "use " + flags
		case fixable > 0:
			advice += "; for some of them, use " + flags
		case isCSV && len(bad.mismatchedValues[0]) <= maxExcerptBytes:
			advice += ", and so does " + in.formatFlag("csv-null", bad.mismatchedValues[0])
		}
		return fmt.Sprintf("because %q in %s, is no %s: %s",
			format.RecordExcerpt([]byte(bad.mismatchedValues[0]), maxExcerptBytes), bad.firstLocation, noun, advice)
	}

	// Every value fits, so detection has chosen text on purpose, for example to preserve leading zeros.
	if found := in.detectedColumns[c]; found != nil && found.Doubt.Evidence != "" && len(found.Readings) > 0 {
		return "because it has " + found.Doubt.Evidence + ". To calculate with it, use " + in.formatTypesFlag(c, found.Readings[0].Type)
	} else if isCSV || c.GetType() == "JSON" {
		return "because " + typ + " would change how some of its values are written. To calculate with it, use " + in.formatTypesFlag(c, typ)
	}
	return ""
}

// mayBeTimestamps reports whether all values begin with a digit or mean NULL. A declared TIMESTAMP accepts only ISO
// 8601, so times in other formats show up as values that don't fit.
func mayBeTimestamps(values []string) bool {
	return !slices.ContainsFunc(values, func(value string) bool {
		beginsWithDigit := '0' <= value[0] && value[0] <= '9'
		return !beginsWithDigit && !textreader.LooksLikeNull(value)
	})
}

// sampleErrors describes the bad records of the sample.
type sampleErrors struct {
	mismatchedValues []string // the values that don't fit their column's type
	firstLocation    string   // the location of the first such value, or else of the first bad record
	firstErr         error    // why the first bad record is bad
}

// decodeSampleColumn reads one column from the samples. It returns the number of non-NULL values, and a
// description of the bad records.
func (in *Input) decodeSampleColumn(samples []fileSample, column *workpb.Column) (values int, bad sampleErrors) {
	text := in.newSourceReader().StepInput(nil)
	dialect, err := format.InputDialect(text)
	decoder, decoderErr := format.ReadRequest{Columns: []*workpb.Column{column}}.NewDecoder(text)
	if err != nil || decoderErr != nil || text.IsJSONDocuments {
		return 0, bad
	}

	for _, s := range samples {
		file := &textreader.File{}
		if n := in.plan.GetFragments()[s.fragmentIndex].GetHeader(); n > 0 {
			file.FieldNames = in.plan.GetHeaders()[n-1].GetNames()
		}
		for block := dialect.SampleRecords(s.Sample); len(block.Text) > 0; {
			block = decoder.AddBlock(block, file)
			batch := decoder.TakeBatch()
			values += batch.Column(0).Len() - batch.Column(0).NullN()
			for _, record := range batch.BadRecords {
				mismatches, isMismatch := errors.AsType[textreader.TypeMismatches](record.Err)
				// Remember the first type mismatch. Until there is one, remember the first error of any other kind.
				if bad.mismatchedValues == nil && (isMismatch || bad.firstErr == nil) {
					line := 1 + bytes.Count(s.Text[:record.Offset], []byte{dialect.Newline()})
					bad.firstLocation = fmt.Sprintf("%s, line %d", in.fragmentName(s.fragmentIndex), line)
					bad.firstErr = record.Err
				}
				if isMismatch {
					bad.mismatchedValues = append(bad.mismatchedValues, mismatches[0].Value)
				}
			}
		}
	}
	return values, bad
}

// FormatMismatchNote returns a note of the given kind if the input's name implies plain lines, but its content looks
// like JSON or CSV. Otherwise it returns nil.
func (in *Input) FormatMismatchNote(kind *note.Kind) *pb.Note {
	s := in.sniffResult
	if s.SuggestedFormat == pb.Format_FORMAT_UNSPECIFIED {
		return nil
	}

	name := s.SuggestedFormatFile
	if in.IsStream { // the file is a temporary copy of the first records
		name = "the input"
	}
	return kind.New("file", name, "title", formats.Lookup(s.SuggestedFormat).DisplayName,
		"inner", jobspec.EnumShortName(s.SuggestedFormat), "table", in.FileOptions.TableNameForHints)
}
