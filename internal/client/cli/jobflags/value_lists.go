package jobflags

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	pb "github.com/millrace/millrace/api/millracev1"
)

// As in GNU parallel, a job's input can be lists of values on the command line: `--command 'gzip {}' ::: a b`. Values
// may look like flags, so the lists are handled in two steps. EscapeValueLists protects them before cobra parses the
// command line, and splitValueLists separates them from the other arguments afterwards.

// valueListSeparator precedes each list of values on the command line, as in GNU parallel.
const valueListSeparator = ":::"

// EscapeValueLists inserts "--" before the first ::: list of a command line, so that a list value such as -1 or -rf is
// not parsed as a flag. If the command line evidently ends with flags, as in -o out.csv, it moves them before the
// lists. It refuses any other value that is also one of the command's flags, because the user could mean either.
func EscapeValueLists(root *cobra.Command, args []string) ([]string, error) {
	first := slices.Index(args, valueListSeparator)
	if first < 1 || slices.Contains(args[:first], "--") {
		return args, nil
	}
	cmd, _, err := root.Find(args[:first])
	if err != nil {
		return args, nil // ignore the error here, because cobra reports it when it runs the command
	}
	if before := lookupFlag(cmd, args[first-1]); before != nil && before.NoOptDefVal == "" {
		return args, nil // the ::: is the value of the preceding flag
	}

	lists := args[first:]
	flags := []string(nil)
	if at := slices.IndexFunc(lists, func(arg string) bool { return lookupFlagIgnoringValue(cmd, arg) != nil || arg == "--help" }); at >= 0 {
		lists, flags = lists[:at], JoinOptionalFlagValues(lists[at:])
		if lastListLooksLikeOptions(lists) || !areFlagsWithValue(cmd, flags) {
			return nil, fmt.Errorf("%s follows %s, where it could be a value: move the flag before the first %[2]s, or write -- there if it is a value", flags[0], valueListSeparator)
		}
	}
	return slices.Concat(args[:first], flags, []string{"--"}, lists), nil
}

// optionLikePattern matches a value that may belong to a list of a program's options, in which "" stands for no option.
var optionLikePattern = regexp.MustCompile(`^$|^-[^0-9.]`)

// lastListLooksLikeOptions reports whether the last list is empty, or has a value that looks like an option. A flag
// that follows such a list may well be one more of its values. The argument must begin with valueListSeparator.
func lastListLooksLikeOptions(lists []string) bool {
	last := len(lists)
	for lists[last-1] != valueListSeparator {
		last--
	}
	return last == len(lists) || slices.ContainsFunc(lists[last:], optionLikePattern.MatchString)
}

// areFlagsWithValue reports whether args are only flags of cmd and their values, and at least one flag needs a value.
// An argument that names a file is not a flag, because a pattern such as * may have produced it.
func areFlagsWithValue(cmd *cobra.Command, args []string) (hasValue bool) {
	for i := 0; i < len(args); i++ {
		flag := lookupFlagIgnoringValue(cmd, args[i])
		if flag == nil || escapeDashFileName(args[i]) != args[i] {
			return false
		}

		needsValue := flag.NoOptDefVal == ""
		hasValue = hasValue || needsValue
		if needsValue && lookupFlag(cmd, args[i]) != nil { // the value is the next argument, as in -o out.csv
			i++
			if i == len(args) || lookupFlagIgnoringValue(cmd, args[i]) != nil {
				return false
			}
		}
	}
	return hasValue
}

// lookupFlagIgnoringValue is like lookupFlag, but the argument may include a value, as in --output=x or -j4.
func lookupFlagIgnoringValue(cmd *cobra.Command, arg string) *pflag.Flag {
	name, _, _ := strings.Cut(arg, "=")
	return lookupFlag(cmd, strings.TrimRight(name, "0123456789"))
}

// lookupFlag returns the flag that an argument such as --quiet or -q names; nil if there is none.
func lookupFlag(cmd *cobra.Command, arg string) *pflag.Flag {
	if name, ok := strings.CutPrefix(arg, "--"); ok {
		return cmd.Flag(name)
	}
	if len(arg) == 2 && arg[0] == '-' {
		return cmd.Flags().ShorthandLookup(arg[1:])
	}
	return nil
}

// convertValueListToLines converts a job's ::: list into lines of text, one for each value. It does so only if the job
// has a single list, and the first stage is a Python or Go function.
func convertValueListToLines(spec *pb.JobSpec) error {
	s := spec.GetSource()
	stages := spec.GetStages()
	if len(s.GetLists()) != 1 || len(stages) == 0 {
		return nil
	}

	switch values := s.Lists[0].GetValues(); {
	case !isPython(stages[0]) && stages[0].GetFunction() == "":
	case len(values) == 0:
		return errors.New("no input: the list after ::: is empty")
	case strings.ContainsAny(strings.Join(values, ""), "\r\n"):
		return errors.New("a function gets each value after ::: as one line: put values with line breaks in a CSV or JSON file")
	default:
		s.Lists = nil
		s.Records = values
		s.Format = cmp.Or(s.Format, pb.Format_FORMAT_LINES)
	}
	return nil
}

// escapeDashFileName prefixes a value with ./ if the value starts with a dash and names a file. A program would
// otherwise take the name for an option. Such values can come from `::: *`.
func escapeDashFileName(value string) string {
	if !strings.HasPrefix(value, "-") {
		return value
	}
	if _, err := os.Lstat(value); err != nil {
		return value
	}
	return "./" + value
}

// splitValueLists splits a command's arguments at each ":::". It returns the lists of values, and the arguments that
// come before the first list.
func splitValueLists(args []string) (lists []*pb.ValueList, before []string, err error) {
	for _, arg := range args {
		switch {
		case arg == valueListSeparator:
			lists = append(lists, &pb.ValueList{})
		case arg == "::::" || arg == ":::+" || arg == "::::+":
			return nil, nil, fmt.Errorf("%s is not supported: use --each-line with a file that has a line or a CSV record for each invocation", arg)
		case len(lists) == 0:
			before = append(before, arg)
		default:
			last := lists[len(lists)-1]
			last.Values = append(last.Values, escapeDashFileName(arg))
		}
	}
	return lists, before, nil
}
