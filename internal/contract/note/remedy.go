package note

import (
	"os"
	"strings"
	"unicode"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/shellword"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// A remedy is a fix that a note suggests: a change to the job, or a command to run. It is rendered three times, because
// clients differ: as text for a person, as flags for a program that wraps the command line, and as changes to job
// fields for an API client. The constructors below keep the table in kinds.go short.

// remedyTemplate is a template for a pb.Remedy. Its strings may refer to the note's values, as in $column.
type remedyTemplate struct {
	settings       []jobSetting
	command        []string
	needsUserValue bool
	deletesData    bool
	repeatsFlag    bool
}

// jobSetting is a field of a job with its value, and the equivalent command-line flag. For a client-side option,
// fieldPath is empty.
type jobSetting struct{ fieldPath, fieldValue, flagName, flagValue string }

// setField returns a remedy that sets a field. It derives the flag from the field's name, so source.csv.header gives
// --csv-header.
func setField(field, value string) remedyTemplate {
	_, name, _ := strings.Cut(field, ".")
	return setFieldWithFlag(field, value, strings.ReplaceAll(strings.ReplaceAll(name, ".", "-"), "_", "-"), value)
}

// setFieldWithFlag is like setField, for a field whose flag has a different name or argument.
func setFieldWithFlag(field, value, flag, argument string) remedyTemplate {
	return remedyTemplate{settings: []jobSetting{{field, value, flag, argument}}}
}

// addFlag returns a remedy that adds a flag with no corresponding job field.
func addFlag(flag, argument string) remedyTemplate {
	return setFieldWithFlag("", argument, flag, argument)
}

// runCommand returns a remedy that runs a millrace command.
func runCommand(args ...string) remedyTemplate {
	return remedyTemplate{command: append([]string{"millrace"}, args...)}
}

// combineRemedies combines the settings of two remedies into one remedy.
func combineRemedies(a, b remedyTemplate) remedyTemplate {
	return remedyTemplate{settings: append(a.settings, b.settings...)}
}

// repeatedFlag marks a remedy whose flag is repeated for each line of its argument.
func repeatedFlag(r remedyTemplate) remedyTemplate {
	r.repeatsFlag = true
	return r
}

// withUserValue marks a remedy for which the user has to choose the value.
func withUserValue(r remedyTemplate) remedyTemplate {
	r.needsUserValue = true
	return r
}

// destructive marks a remedy that deletes data. Such remedies come last in a note, and never first. The text that
// follows one must mention the deletion.
func destructive(r remedyTemplate) remedyTemplate {
	r.deletesData = true
	return r
}

// render builds a pb.Remedy by substituting a note's values into the template. It leaves out the settings whose
// values are missing.
func (r remedyTemplate) render(values map[string]string) *pb.Remedy {
	fill := func(text string) string { return os.Expand(text, func(name string) string { return values[name] }) }
	m := &pb.Remedy{NeedsValue: r.needsUserValue, DeletesData: r.deletesData}
	for _, word := range r.command {
		m.Command = append(m.Command, fill(word))
	}

	words := m.Command
	for _, s := range r.settings {
		flag := fill(s.flagName)
		argument := fill(s.flagValue)
		if argument == "" && s.flagValue != "" {
			continue // the note lacks the value that this setting refers to
		}

		// If the note is about a table, a source setting applies to that table instead of the job's input.
		table := ""
		if strings.HasPrefix(s.fieldPath, "source.") {
			table = values["table"]
		}
		if s.fieldPath != "" {
			m.Changes = append(m.Changes, &pb.JobChange{Field: fill(s.fieldPath), Value: fill(s.fieldValue), Table: table})
		}

		arguments := []string{argument}
		if r.repeatsFlag {
			arguments = strings.Split(argument, "\n")
		}
		for _, argument := range arguments {
			option := "--" + flag + "=" + argument
			text := FormatFlag(table, flag, argument)
			if table != "" {
				option = "--table-option=" + table + "." + flag + "=" + argument
			} else if r.needsUserValue && argument == "" {
				text = "--" + flag
			}
			m.Flags = append(m.Flags, option)
			words = append(words, text)
		}
	}

	m.Text = strings.Join(words, " ")
	return m
}

// FormatFlag formats a flag as a user types it. The flag applies to the given table, or to the job if table is empty.
// The values "true" and "false" indicate a boolean flag.
func FormatFlag(table, name, value string) string {
	isWord := func(c rune) bool { return unicode.IsLetter(c) || unicode.IsDigit(c) }
	needsQuotes := func(c rune) bool { return !isWord(c) && !strings.ContainsRune("%/.,_-", c) }
	switch {
	case table != "":
		return jobspec.FormatTableOptionFlag(table, name+"="+value)
	case value == "true":
		return "--" + name
	case value == "false":
		return "--" + name + "=false"
	case !strings.ContainsFunc(value, isWord) || strings.ContainsFunc(value, needsQuotes):
		value = shellword.Quote(value)
	}
	return "--" + name + " " + value
}
