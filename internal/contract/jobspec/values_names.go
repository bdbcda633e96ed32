package jobspec

import (
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/hbollon/go-edlib"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/millrace/millrace/internal/contract/formats"
)

// This file converts between protobuf names and the names that users write, and suggests a name for a misspelled one.

// joinFieldPath appends a field's name to a path.
func joinFieldPath(path, name string) string {
	if path == "" {
		return name
	}
	return path + "." + name
}

func sortedKeys(m protoreflect.Map) []string {
	var keys []string
	m.Range(func(k protoreflect.MapKey, _ protoreflect.Value) bool {
		keys = append(keys, k.String())
		return true
	})
	slices.Sort(keys)
	return keys
}

// EnumShortName returns the name of an enum value in job files and flags: "csv" for FORMAT_CSV. The zero value has no
// name, because a user selects it by omitting the field.
func EnumShortName(value protoreflect.Enum) string {
	return shortNameForEnumNumber(value.Descriptor(), value.Number())
}

func shortNameForEnumNumber(enum protoreflect.EnumDescriptor, number protoreflect.EnumNumber) string {
	value := enum.Values().ByNumber(number)
	if value == nil || number == 0 {
		return ""
	}
	return strings.ToLower(strings.TrimPrefix(string(value.Name()), enumPrefix(enum)))
}

// enumPrefix returns the common prefix of an enum's values, such as FORMAT_.
func enumPrefix(enum protoreflect.EnumDescriptor) string {
	return strings.TrimSuffix(string(enum.Values().Get(0).Name()), "UNSPECIFIED")
}

// EnumShortNames returns the short names of all values of an enum.
func EnumShortNames(enum protoreflect.EnumDescriptor) []string {
	var names []string
	for i := range enum.Values().Len() {
		if name := shortNameForEnumNumber(enum, enum.Values().Get(i).Number()); name != "" {
			names = append(names, name)
		}
	}
	return names
}

// AllowedEnumNames returns the short names of the values that are allowed in an enum field.
func AllowedEnumNames(field protoreflect.FieldDescriptor) []string {
	switch message := field.ContainingMessage().Name(); {
	case message == "CommandOptions" && field.Enum().Name() == "Format":
		return formats.Names(formats.IsPipeable)
	case message == "Sink", message == "FileSink":
		inputOnly := []string{"avro", "bzip2", "xz"}
		return slices.DeleteFunc(EnumShortNames(field.Enum()), func(name string) bool { return slices.Contains(inputOnly, name) })
	}
	return EnumShortNames(field.Enum())
}

// enumHint lists the allowed values.
func enumHint(enum protoreflect.EnumDescriptor) string {
	return "one of " + strings.Join(EnumShortNames(enum), ", ")
}

// DidYouMean returns a hint such as `did you mean "csv"?` if the given name looks like a misspelling of a known
// name. Otherwise it returns fallback.
func DidYouMean(given string, known []string, fallback string) string {
	if len(given) > maxQuotedBytes {
		return fallback
	}

	// Allow one edit for every three characters, and at least one. A match must be closer than bestDistance.
	typed := stripCaseAndSeparators(given)
	best := ""
	bestDistance := max(1, utf8.RuneCountInString(strings.TrimLeft(given, "-"))/3) + 1
	for _, name := range known {
		if len(name) > 2*maxQuotedBytes { // skip it: such a long name can't be similar, and is expensive to compare
			continue
		}
		candidate := stripCaseAndSeparators(name)
		if d := edlib.OSADamerauLevenshteinDistance(typed, candidate); d < bestDistance && !isUnlikelyTypo(typed, candidate) {
			best = name
			bestDistance = d
		}
	}

	if best == "" {
		return fallback
	}
	return `did you mean "` + best + `"?`
}

// isUnlikelyTypo reports whether the typed name is probably a different word and not a typo, as with "rate" and
// "late". It returns true for a short name with a different first letter. People rarely mistype the first letter,
// and in a short word that letter makes a big difference.
func isUnlikelyTypo(typed, known string) bool {
	const shortWord = 5
	return len(typed) <= shortWord && (known == "" || !strings.HasPrefix(typed, known[:1]))
}

// stripCaseAndSeparators returns a name in lower case and without separators, so that maxRecordBytes matches
// max_record_bytes.
func stripCaseAndSeparators(name string) string {
	return strings.NewReplacer("_", "", "-", "", " ", "").Replace(strings.ToLower(name))
}
