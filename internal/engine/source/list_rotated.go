package source

import (
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// sortRotatedLogsFirst reorders the files of one folder or pattern so that rotated logs directly precede their
// successor, oldest first: app.log.2, app.log.1, app.log. Files whose successor is not listed stay where they are,
// because data.csv.1 and data.csv.2 may be the parts of one file.
func sortRotatedLogsFirst[File any](files []File, pathOf func(File) string) []File {
	rotated := map[string][]File{} // by the successor's path
	for _, f := range files {
		if successor := PathBeforeRotation(pathOf(f)); successor != "" {
			rotated[successor] = append(rotated[successor], f)
		}
	}
	if len(rotated) == 0 {
		return files
	}

	// A log moves only if its successor is listed too.
	moved := map[string]bool{}
	for _, f := range files {
		for _, log := range rotated[pathOf(f)] {
			moved[pathOf(log)] = true
		}
	}

	ordered := make([]File, 0, len(files))
	var add func(File)
	add = func(f File) {
		logs := rotated[pathOf(f)]
		slices.SortStableFunc(logs, func(a, b File) int { return slices.Compare(rotationSortKey(pathOf(a)), rotationSortKey(pathOf(b))) })
		for _, log := range logs {
			add(log) // a rotated log can be a successor too, as app.log.1.gz is for app.log.1.gz.1
		}
		ordered = append(ordered, f)
	}
	for _, f := range files {
		if !moved[pathOf(f)] {
			add(f)
		}
	}
	return ordered
}

// rotationDateRegexp matches the suffixes of rotated logs that are dates rather than counters: those that begin with a
// year, have at least six digits, or have several parts.
var rotationDateRegexp = regexp.MustCompile(`^(20[0-9]{2}|[0-9]{6}|[0-9]+[_-])`)

func rotationSortKey(path string) []int64 {
	_, suffix := splitRotationSuffix(path)
	return RotationSortKey(suffix)
}

// RotationSortKey returns a key that sorts the rotated logs of one file from oldest to newest, given the number or date
// in their names. Counters descend, and dates ascend. The key is nil for an empty suffix.
func RotationSortKey(suffix string) (key []int64) {
	for part := range strings.FieldsFuncSeq(suffix, func(r rune) bool { return r < '0' || r > '9' }) {
		n, _ := strconv.ParseInt(part, 10, 64) // numbers that overflow compare as equal, and so stay sorted by name
		key = append(key, n)
	}
	if key != nil && !rotationDateRegexp.MatchString(suffix) {
		key[0] = -key[0]
	}
	return key
}
