package jobflags

import (
	"cmp"
	"regexp"
	"slices"
	"strings"
	"sync"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/contract/jobspec"
)

// Workers and jobspec.Check refer to job fields by path in their errors, such as source.format. This file
// translates those paths into the flags that the user typed.

// FlagField pairs a flag with the job field that it sets.
type FlagField struct {
	// Flag is the flag's name, without dashes in front.
	Flag string
	// Path is the path of the field, such as stages[].sql. It is empty if the flag sets several fields.
	Path string
}

// FlagFields returns every job flag, with the path of the JobSpec field that the flag sets. A flag such as --batch
// has an entry for each of its fields.
var FlagFields = sync.OnceValue(func() []FlagField {
	f := AddJobFlags(&cobra.Command{})
	f.AddClusterSharingFlags()
	fields := []FlagField{{"output-format", "sink.format"}} // package cli defines --output-format, so f.definitions lacks it
	for _, flag := range f.definitions {
		fields = append(fields, FlagField{flag.name, flag.fieldPath})
		for _, path := range flag.extraFieldPaths {
			fields = append(fields, FlagField{flag.name, path})
		}
	}
	return fields
})

// workerErrorFieldPrefix precedes the path of a job's field in a worker's error message, as in "the job's
// source.format".
const workerErrorFieldPrefix = "the job's "

var (
	// fieldPathOrUserDataPattern matches the path of a nested field in an error message, such as stages[0].sql,
	// together with an optional workerErrorFieldPrefix. It also matches the user's data: quoted text, an excerpt of a
	// query, or a file's path. Such a match has no submatches, so text in the data is never taken for a field's path.
	fieldPathOrUserDataPattern = regexp.MustCompile(`"(?:[^"\\]|\\.)*"|\B'[^']*'|\nLINE .*|[\w.-]*[/-][\w./-]*|` +
		`\b(` + workerErrorFieldPrefix + `)?([a-z_]+(?:\[\d*\])?(?:\.[a-z_]+(?:\[\d*\])?)+)`)
	// listIndexPattern matches an index in a path, such as [0].
	listIndexPattern = regexp.MustCompile(`\[\d*\]`)
)

// rewriteFieldPaths rewrites the field paths in an error message. It passes each path and its prefix to the given
// function, and replaces both with the text that the function returns. The rewritten message is only for display.
func rewriteFieldPaths(message string, name func(prefix, path string) string) string {
	return fieldPathOrUserDataPattern.ReplaceAllStringFunc(message, func(match string) string {
		if parts := fieldPathOrUserDataPattern.FindStringSubmatch(match); parts[2] != "" {
			return name(parts[1], parts[2])
		}
		return match
	})
}

// replacePathsWithFlagNames returns a copy of faults with flag names in place of field paths. For example,
// source.format becomes --format. See fieldDisplayName for the rules.
func (f *Flags) replacePathsWithFlagNames(faults jobspec.Faults) jobspec.Faults {
	translated := make(jobspec.Faults, len(faults))
	name := func(prefix, path string) string { return prefix + f.fieldDisplayName(path) }
	for i, fault := range faults {
		fault.Path = f.fieldDisplayName(fault.Path)
		if variant := batchFlagVariantsByPath[faults[i].Path]; variant != "" && fault.OutOfScope && fault.Path == "--batch" {
			fault.Path += " " + variant
		}
		fault.Problem = rewriteFieldPaths(fault.Problem, name)
		fault.Meant = rewriteFieldPaths(fault.Meant, name)
		translated[i] = f.prefixWithStep(fault, faults[i].Path)
	}
	return translated
}

// equivalentFileSinkPath maps a field of a connector's sink to the field of sink.files from which
// resolveConnectorOutput has moved its value. For example, sink.url.url comes from sink.files.folder. It returns "" for
// other fields.
func equivalentFileSinkPath(field string) string {
	switch parts := strings.Split(field, "."); {
	case len(parts) != 3 || parts[0] != "sink":
	case parts[2] == "url":
		return "sink.files.folder"
	case parts[2] == "if_exists":
		return ifExistsPath
	}
	return ""
}

// fieldDisplayName returns the name that error messages use for a job field, given the field's path. The
// choices are, in order of preference:
//   - the flags on the command line that set this field;
//   - the flags on the command line that set the field's parent or children;
//   - the flag that would set the field, unless the job comes from a job file;
//   - path itself.
func (f *Flags) fieldDisplayName(path string) string {
	if strings.HasPrefix(path, "source.files[") {
		return "a path"
	}
	if strings.HasPrefix(path, "source.lists[") {
		return "a value after " + valueListSeparator
	}
	if path == "source.lists" && !f.hasJobFile {
		return "the lists after " + valueListSeparator
	}

	var exact, related []string
	fallback := path
	field := listIndexPattern.ReplaceAllString(path, "")
	for _, known := range FlagFields() {
		flagField := known.Path
		isSet := f.isAnyFlagSet(known.Flag)
		// In a chain, a flag concerns step n if it follows that step, or if it precedes all steps and step n doesn't
		// override it.
		if n := f.stepNumberForPath(path); n > 0 {
			flagField = perStageFieldPath(known.Path)
			isSet = f.isSetAfterStep(known.Flag, n) || !f.stepSetsField(n, field) && f.isSetAfterStep(known.Flag, 0)
		}

		flagField = strings.ReplaceAll(flagField, "[]", "")
		mapKey, setsField := cutParentPath(field, flagField)
		_, setsChild := cutParentPath(flagField, field)
		flag := "--" + known.Flag + strings.ReplaceAll(mapKey, ".", " ")
		switch {
		case isSet && (field == flagField || flagField != "" && equivalentFileSinkPath(field) == flagField):
			exact = append(exact, flag)
		case isSet && (setsField || setsChild):
			related = append(related, flag)
		case setsField && !f.hasJobFile && flagField != ifExistsPath:
			fallback = flag
		}
	}
	return cmp.Or(strings.Join(exact, " and "), strings.Join(slices.Compact(related), " and "), fallback)
}

// cutParentPath reports whether a dotted field path equals the parent path or lies below it. If so, it also
// returns the remainder: cutParentPath("a.b.c", "a") returns ".b.c".
func cutParentPath(path, parent string) (string, bool) {
	rest, ok := strings.CutPrefix(path, parent)
	if !ok || rest != "" && rest[0] != '.' {
		return "", false
	}
	return rest, true
}

// WithFlagNames adds flag names to a worker's error message: "the job's source.format" becomes "--format
// (source.format)". The field's path is kept for users who wrote a job file.
func WithFlagNames(text string) string {
	return rewriteFieldPaths(text, func(prefix, path string) string {
		for _, known := range FlagFields() {
			// Require the prefix, because a bare name such as source.format could also be a column of the user's
			// table.
			if known.Path == path && prefix != "" {
				return "--" + known.Flag + " (" + path + ")"
			}
		}
		return prefix + path
	})
}
