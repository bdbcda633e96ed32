package page

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// codeListing is a part of a job's definition, such as a query, as the user wrote it.
type codeListing struct {
	Kind, Name string
	Tokens     []syntaxToken
}

type syntaxToken struct {
	Text    string
	Keyword bool
}

// buildSpecListings returns the job's input, its parameters, the code of its first stages, and its output.
func (ls limitScale) buildSpecListings(spec *pb.JobSpec) (all []codeListing) {
	// add appends a listing of at most five lines, unless it would be empty.
	add := func(kind, name string, lines ...string) {
		if len(lines) > 5 {
			lines = append(lines[:5:5], "…")
		}
		if text := strings.Join(lines, "\n"); text != "" {
			all = append(all, codeListing{kind, name, []syntaxToken{{Text: ls.truncate(2000, text)}}})
		}
	}

	add("Input", "", spec.GetSource().GetFiles()...)
	add("Topics", "", connectorspec.Topics(spec.GetSource())...)
	var params []string
	for name, value := range spec.GetParams() {
		params = append(params, name+"="+value)
	}
	slices.Sort(params)
	add("Parameters", "", params...)

	stages := firstN(20, jobspec.FlattenedStages(spec))
	for _, s := range stages {
		add("Program", s.GetName(), s.GetCommand())
		add("Python", s.GetName(), s.GetPython())
		add("Function", s.GetName(), s.GetFunction())
		if query := strings.TrimSpace(s.GetSql()); query != "" {
			// The queries share a limit of 20,000 bytes.
			all = append(all, codeListing{"Query", s.GetName(), highlightSQL(ls.truncate(20_000/len(stages), query))})
		}
	}
	add("Output", "", jobspec.OutputDisplayName(spec.GetSink()))
	return all
}

var (
	sqlTokenPattern = regexp.MustCompile(`'[^']*'|"[^"]*"|--.*|[\w.]+`)
	sqlKeywords     = strings.Fields(`all and as asc between by case cross desc distinct else end except from full group having in
		inner interval is join left like limit not null on or order over partition qualify right select then union using when where with`)
)

// highlightSQL splits a query into keywords and other text, for syntax highlighting.
func highlightSQL(query string) (tokens []syntaxToken) {
	end := 0
	for _, at := range sqlTokenPattern.FindAllStringIndex(query, -1) {
		if word := query[at[0]:at[1]]; slices.Contains(sqlKeywords, strings.ToLower(word)) {
			tokens = append(tokens, syntaxToken{Text: query[end:at[0]]}, syntaxToken{word, true})
			end = at[1]
		}
	}
	return append(tokens, syntaxToken{Text: query[end:]})
}

// formatJobYAML returns a job in the syntax of job files.
func formatJobYAML(spec *pb.JobSpec) string {
	return strings.TrimSpace(formatYAMLMessage(spec.ProtoReflect(), "\n"))
}

// formatYAMLMessage formats a message as the YAML value that follows a key's colon. The parameter newline is a line
// break followed by the indentation, and is written before each field.
func formatYAMLMessage(m protoreflect.Message, newline string) string {
	var b strings.Builder
	fields := m.Descriptor().Fields()
	inner := newline + "  "
	for i := range fields.Len() {
		field := fields.Get(i)
		if !m.Has(field) {
			continue
		}

		b.WriteString(newline + string(field.Name()) + ":")
		switch value := m.Get(field); {
		case field.IsMap():
			var entries []string
			for key, v := range value.Map().Range {
				entries = append(entries, inner+strconv.Quote(key.String())+":"+formatYAMLValue(field.MapValue(), v, inner+"  "))
			}
			slices.Sort(entries)
			b.WriteString(strings.Join(entries, ""))
		case field.IsList():
			for j := range value.List().Len() {
				b.WriteString(inner + "- " + strings.TrimSpace(formatYAMLValue(field, value.List().Get(j), inner+"  ")))
			}
		default:
			b.WriteString(formatYAMLValue(field, value, inner))
		}
	}

	if b.Len() == 0 {
		return " {}"
	}
	return b.String()
}

// formatYAMLValue formats one value as it follows a key's colon, with the leading space or line break.
func formatYAMLValue(field protoreflect.FieldDescriptor, value protoreflect.Value, newline string) string {
	switch v := value.Interface().(type) {
	case protoreflect.Message:
		if d, ok := v.Interface().(*durationpb.Duration); ok {
			return " " + d.AsDuration().String()
		}
		if text := jobspec.FormatScalarMessage(v.Interface()); text != "" {
			return " " + strconv.Quote(text)
		}
		return formatYAMLMessage(v, newline)
	case protoreflect.EnumNumber:
		return " " + jobspec.EnumShortName(dynamicpb.NewEnumType(field.Enum()).New(v))
	case string:
		return " " + strconv.Quote(v)
	default:
		return fmt.Sprint(" ", v)
	}
}
