package note

import (
	"os"
	"strings"
	"unicode"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/jobspec"
)

// remedy is a pb.Remedy whose strings may name the note's values, as in $column.
type remedy struct {
	settings    []setting
	command     []string
	needsValue  bool
	deletesData bool
}

// setting is a job's field with a value, and the flag that does the same. An option of the client has no field.
type setting struct{ field, value, flag, argument string }

// set changes a field whose flag has the same name, as --csv-header has for source.csv.header.
func set(field, value string) remedy {
	_, name, _ := strings.Cut(field, ".")
	return setBy(field, value, strings.ReplaceAll(strings.ReplaceAll(name, ".", "-"), "_", "-"), value)
}

// setBy changes a field whose flag has another name or argument.
func setBy(field, value, flag, argument string) remedy {
	return remedy{settings: []setting{{field, value, flag, argument}}}
}

// option adds a flag that is no field of a job.
func option(flag, argument string) remedy { return setBy("", argument, flag, argument) }

// run runs a command of millrace.
func run(args ...string) remedy { return remedy{command: append([]string{"millrace"}, args...)} }

// both makes two changes together.
func both(a, b remedy) remedy { return remedy{settings: append(a.settings, b.settings...)} }

// choose marks a remedy whose value is the user's choice.
func choose(r remedy) remedy {
	r.needsValue = true
	return r
}

// deleting marks a remedy that deletes data. It must not come first, and the text after it must say so.
func deleting(r remedy) remedy {
	r.deletesData = true
	return r
}

// render fills in a note's values. It leaves out the settings whose values are missing.
func (r remedy) render(values map[string]string) *pb.Remedy {
	fill := func(text string) string { return os.Expand(text, func(name string) string { return values[name] }) }
	m := &pb.Remedy{NeedsValue: r.needsValue, DeletesData: r.deletesData}
	for _, word := range r.command {
		m.Command = append(m.Command, fill(word))
	}
	words := m.Command
	for _, s := range r.settings {
		flag, argument, table := fill(s.flag), fill(s.argument), ""
		if argument == "" && s.argument != "" {
			continue
		}
		if strings.HasPrefix(s.field, "source.") {
			table = values["table"]
		}
		if s.field != "" {
			m.Changes = append(m.Changes, &pb.JobChange{Field: fill(s.field), Value: fill(s.value), Table: table})
		}
		text := Flag(table, flag, argument)
		if table != "" {
			flag, argument = "table-option", table+"."+flag+"="+argument
		} else if r.needsValue && argument == "" {
			text = "--" + flag
		}
		m.Flags, words = append(m.Flags, "--"+flag+"="+argument), append(words, text)
	}
	m.Text = strings.Join(words, " ")
	return m
}

// Flag returns a flag as a user types it: for a table, or for the job if table is empty. The values true
// and false are those of switches.
func Flag(table, name, value string) string {
	isWord := func(c rune) bool { return unicode.IsLetter(c) || unicode.IsDigit(c) }
	needsQuotes := func(c rune) bool { return !isWord(c) && !strings.ContainsRune("%/.,_-", c) }
	switch {
	case table != "":
		return jobspec.TableOption(table, name+"="+value)
	case value == "true":
		return "--" + name
	case value == "false":
		return "--" + name + "=false"
	case !strings.ContainsFunc(value, isWord) || strings.ContainsFunc(value, needsQuotes):
		value = jobspec.ShellQuoted(value)
	}
	return "--" + name + " " + value
}
