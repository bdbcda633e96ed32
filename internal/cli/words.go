package cli

import (
	"regexp"
	"strings"
	"sync"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
)

// Faults of a job, and failures of its batches, name its fields, by their whole
// paths: only a client knows what its user has typed. Here that is flags.

// jobFields returns all flags that set a field of a job.
var jobFields = sync.OnceValue(func() []*jobFlag {
	f := addJobFlags(&cobra.Command{})
	f.sharing()
	return append([]*jobFlag{{name: "output-format", field: "sink.format"}}, f.all...) // the output's code sets this field
})

var (
	// fieldPath is a field within another, where a text names it.
	fieldPath = regexp.MustCompile(`\b[a-z_]+(\[\d*\])?(\.[a-z_]+(\[\d*\])?)+`)
	// jobsField is one in what a worker says, where much else looks like one.
	jobsField = regexp.MustCompile(`\bthe job's ` + fieldPath.String())
	// entry is the place of one in a list.
	entry = regexp.MustCompile(`\[\d*\]`)
)

// inFlags are faults in the words of the command line: a field is called by the
// flags that were given for it or for parts of it. Where there is no job file,
// one that was not given is called by its flag, too.
func (f *jobFlags) inFlags(faults api.Faults) api.Faults {
	told := make(api.Faults, len(faults))
	for i, fault := range faults {
		fault.Path = f.call(fault.Path)
		fault.Problem = fieldPath.ReplaceAllStringFunc(fault.Problem, f.call)
		fault.Meant = fieldPath.ReplaceAllStringFunc(fault.Meant, f.call)
		told[i] = fault
	}
	return told
}

// call is what this command line calls a field.
func (f *jobFlags) call(path string) string {
	if strings.HasPrefix(path, "source.files[") {
		return "a path"
	}
	var given, exact []string
	otherwise, field := path, entry.ReplaceAllString(path, "")
	for _, known := range jobFields() {
		of := strings.ReplaceAll(known.field, "[]", "")
		key, itself := below(field, of)
		_, part := below(of, field)
		flag := "--" + known.name + strings.ReplaceAll(key, ".", " ")
		switch {
		case field == of && f.anyChanged(known.name):
			exact = append(exact, flag)
		case (itself || part) && f.anyChanged(known.name):
			given = append(given, flag)
		case itself && !f.filed:
			otherwise = flag
		}
	}
	if len(exact) > 0 {
		given = exact
	}
	if len(given) > 0 {
		return strings.Join(given, " and ")
	}
	return otherwise
}

// below says whether a path is that of a field, or of one in it, and what follows
// the field's own.
func below(path, field string) (string, bool) {
	rest, ok := strings.CutPrefix(path, field)
	if !ok || rest != "" && rest[0] != '.' {
		return "", false
	}
	return rest, true
}

// withFlags is what a worker says of a job, which may have come by flags or by a
// file: it calls a field "the job's source.format", and gets the flag beside it.
func withFlags(text string) string {
	return jobsField.ReplaceAllStringFunc(text, func(said string) string {
		path := strings.TrimPrefix(said, "the job's ")
		for _, known := range jobFields() {
			if known.field == path {
				return "--" + known.name + " (" + path + ")"
			}
		}
		return said
	})
}
