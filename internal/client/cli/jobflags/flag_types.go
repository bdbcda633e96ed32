package jobflags

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// A job flag works in two phases, because the job may come from a file that isn't read until all flags are parsed.
// While cobra parses the command line, each flag only parses its value and records it as an occurrence. Later,
// Flags.applyToSpec passes each occurrence to the flag's apply function, which by default sets the JobSpec field at the
// flag's path through protobuf reflection. This file has a constructor and a parser for each type of field.

// Flags holds a command's job flags, such as --sql. If the user gives both a flag and a job file, the
// flag overrides the matching field. All other fields keep their values from the file.
type Flags struct {
	// OutputFormat points to the value of --output-format, which package cli defines. It may be nil.
	OutputFormat *string

	cmd         *cobra.Command
	definitions []*jobFlag
	// steps has an entry for each --sql, --command, --python and --function on the command line, in order.
	steps []stepArgument
	// restartsIfChanged is true if the user gave --if-changed restart.
	restartsIfChanged bool
	// acceptsZeroRate is true if --rate 0 removes a rate, instead of being an error.
	acceptsZeroRate bool
	// hasJobFile is true if the job comes from a job file.
	hasJobFile bool
	// hasUnboundedInputArg is true if a command-line argument names an unbounded input, such as a topic, and the job
	// had no topic before.
	hasUnboundedInputArg bool
}

// jobFlag is a flag that sets a field of a job.
type jobFlag struct {
	name string
	// fieldPath is the path of the JobSpec field that the flag sets, such as stages[].sql. It is empty if
	// the flag sets several fields.
	fieldPath string
	// extraFieldPaths are the paths of additional fields that the flag can set. Error messages and the reference
	// documentation show the flag's name for these fields too.
	extraFieldPaths []string
	occurrences     []flagOccurrence
	apply           func(spec *pb.JobSpec, parsed any)
}

// lastValue returns the parsed value of the flag's last use, or nil.
func (flag *jobFlag) lastValue() any {
	if len(flag.occurrences) == 0 {
		return nil
	}
	return flag.occurrences[len(flag.occurrences)-1].parsedValue
}

// shorthandsByFlag are the one-letter names of job flags.
var shorthandsByFlag = map[string]string{"format": "f", "output": "o", "concurrency": "j", "keep-order": "k"}

// addFlag adds a command-line flag to f. The flag calls parse to convert its value, and stores the result
// in a JobSpec field. The parameter path names that field. The placeholder stands for the value in
// --help, such as "size".
func addFlag[T any](f *Flags, name, path, placeholder, usage string, parse func(string) (T, error)) *jobFlag {
	added := &jobFlag{name: name, fieldPath: path, apply: func(spec *pb.JobSpec, v any) { setField(spec.ProtoReflect(), path, v) }}
	f.definitions = append(f.definitions, added)

	value := settings.FuncValue(placeholder, func(s string) error {
		parsed, err := parse(s)
		if perStageFieldPath(path) == "" {
			// Keep only the last use of the flag. If the flag is repeatable, its parser has already collected the
			// earlier values.
			added.occurrences = nil
		}
		added.occurrences = append(added.occurrences, flagOccurrence{len(f.steps), parsed})
		return err
	})
	if perStageFieldPath(path) != "" {
		settings.MarkOncePerStep(value)
	}
	f.cmd.Flags().VarP(value, name, shorthandsByFlag[name], usage)
	return added
}

// addRepeatableFlag defines a flag that may be given many times. It is otherwise like addFlag. Its parse
// function must collect the values of all uses.
func addRepeatableFlag[T any](f *Flags, name, path, placeholder, usage string, parse func(string) (T, error)) *jobFlag {
	added := addFlag(f, name, path, placeholder, usage, parse)
	settings.MarkRepeatable(f.cmd.Flags().Lookup(name).Value)
	return added
}

// addHiddenAlias adds a hidden flag that users know from another tool. It passes its value to the target flag, and also
// turns the given switches on.
func (f *Flags) addHiddenAlias(name, target string, switches ...string) {
	flags := f.cmd.Flags()
	flags.VarPF(settings.FuncValue("text", func(value string) error {
		err := flags.Lookup(target).Value.Set(value)
		for _, name := range switches {
			err = errors.Join(err, flags.Set(name, "true"))
		}
		flags.Lookup(target).Changed = true
		return err
	}), name, "", "like --"+target).Hidden = true
}

// setTargetStages makes the flag set its field in each stage that the function pick returns. The flag's field
// path must start with "stages[].".
func (flag *jobFlag) setTargetStages(pick func(*pb.JobSpec) []*pb.Stage) {
	flag.apply = func(spec *pb.JobSpec, v any) {
		for _, stage := range pick(spec) {
			setField(stage.ProtoReflect(), strings.TrimPrefix(flag.fieldPath, "stages[]."), v)
		}
	}
}

// setField sets a field of m to v. A dotted path names the field, such as source.format. setField
// creates missing parent messages. For a map field, it adds the entries of v. For a list field, it
// replaces the whole list. A nil v clears the field.
func setField(m protoreflect.Message, path string, v any) {
	name, rest, nested := strings.Cut(path, ".")
	field := m.Descriptor().Fields().ByName(protoreflect.Name(name))
	switch {
	case nested:
		setField(m.Mutable(field).Message(), rest, v)
	case v == nil:
		m.Clear(field)
	case field.IsMap():
		for key, entry := range v.(map[string]string) {
			m.Mutable(field).Map().Set(protoreflect.ValueOf(key).MapKey(), protoreflect.ValueOf(entry))
		}
	case field.IsList():
		m.Clear(field)
		for _, entry := range v.([]any) {
			m.Mutable(field).List().Append(protoreflect.ValueOf(entry))
		}
	default:
		m.Set(field, protoreflect.ValueOf(v))
	}
}

// specFieldDescriptor returns the descriptor of the JobSpec field at a path such as stages[].sql. It panics if there
// is none.
func specFieldDescriptor(path string) (field protoreflect.FieldDescriptor) {
	message := (&pb.JobSpec{}).ProtoReflect().Descriptor()
	for name := range strings.SplitSeq(strings.ReplaceAll(path, "[]", ""), ".") {
		field = message.Fields().ByName(protoreflect.Name(name))
		if field == nil {
			panic("jobflags: a job has no field " + path)
		}
		message = field.Message()
	}
	return field
}

// addFieldFlag adds a flag for the JobSpec field at path. The field's type determines how the flag's value is
// parsed.
func (f *Flags) addFieldFlag(name, path, usage string) *jobFlag {
	field := specFieldDescriptor(path)
	switch kind := field.Kind(); {
	case field.IsMap():
		return f.addMapFlag(name, path, usage)
	case kind == protoreflect.BoolKind:
		return f.addBoolFlag(name, path, usage)
	case kind == protoreflect.EnumKind:
		return f.addEnumFlag(name, path, usage)
	case kind == protoreflect.Uint32Kind:
		return addFlag(f, name, path, "N", usage, parseUnsigned[uint32])
	case kind == protoreflect.Uint64Kind:
		return addFlag(f, name, path, "N", usage, parseUnsigned[uint64])
	case kind == protoreflect.Int32Kind:
		return addFlag(f, name, path, "N", usage, parseInt32)
	case kind == protoreflect.DoubleKind:
		return addFlag(f, name, path, "number", usage, parseFloat)
	case kind == protoreflect.Int64Kind && strings.HasSuffix(path, "bytes"):
		return addFlag(f, name, path, "size", usage, jobspec.ParseBytes)
	case kind == protoreflect.MessageKind && field.Message().Name() == "Duration":
		return addFlag(f, name, path, "time", usage, parseDuration)
	}
	panic("jobflags: the flag for " + path + " needs a parser")
}

func (f *Flags) addStringFlag(name, path, placeholder, usage string) *jobFlag {
	return addFlag(f, name, path, placeholder, usage, func(s string) (string, error) { return s, nil })
}

// addBoolFlag adds a flag that needs no value, but may have one: --csv-header=false.
func (f *Flags) addBoolFlag(name, path, usage string) *jobFlag {
	added := addFlag(f, name, path, "bool", usage, func(s string) (bool, error) {
		v, err := strconv.ParseBool(s)
		if err != nil {
			return false, fmt.Errorf("%q is neither true nor false", s)
		}
		return v, nil
	})
	f.cmd.Flags().Lookup(name).NoOptDefVal = "true"
	return added
}

// addEnumFlag adds a flag for an enum field. The flag accepts the short names of the enum's values, such as csv
// for FORMAT_CSV.
func (f *Flags) addEnumFlag(name, path, usage string) *jobFlag {
	enum := specFieldDescriptor(path).Enum()
	names := jobspec.AllowedEnumNames(specFieldDescriptor(path))
	added := addFlag(f, name, path, "name", usage+": "+strings.Join(names, ", "), func(s string) (protoreflect.EnumNumber, error) {
		number, ok := jobspec.ParseEnum(enum, s)
		if s == "protobuf" && strings.HasSuffix(name, "format") {
			return 0, errors.New("protobuf is supported only for a Kafka topic: leave the flag out, and add ?registry=URL to the topic's URL")
		}
		isDisallowed := slices.Contains(jobspec.EnumShortNames(enum), s) && !slices.Contains(names, s)
		if !ok || isDisallowed {
			return 0, fmt.Errorf("%q is not one of %s", s, strings.Join(names, ", "))
		}
		return number, nil
	})

	if err := f.cmd.RegisterFlagCompletionFunc(name, cobra.FixedCompletions(names, cobra.ShellCompDirectiveNoFileComp)); err != nil {
		panic(err) // can't happen: the flag exists, and has no completion yet
	}
	return added
}

// addMapFlag adds a repeatable flag for a map field. Each use of the flag, such as --env NAME=VALUE, adds one
// entry.
func (f *Flags) addMapFlag(name, path, usage string) *jobFlag {
	all := map[string]string{}
	steps := 0
	return addRepeatableFlag(f, name, path, "NAME=VALUE", usage, func(s string) (map[string]string, error) {
		// If a new step has begun, start a new map, because each step has its own entries.
		if perStageFieldPath(path) != "" && steps < len(f.steps) {
			all = map[string]string{}
			steps = len(f.steps)
		}

		key, v, ok := strings.Cut(s, "=")
		if !ok && name == "env" {
			return nil, fmt.Errorf(`%q is not NAME=VALUE: to pass on your own value, write %[1]s="$%[1]s"`, s)
		}
		if !ok || key == "" {
			return nil, fmt.Errorf("%q is not NAME=VALUE", s)
		}
		if before, given := all[key]; given && before != v {
			return nil, fmt.Errorf("%s is given twice, with different values", key)
		}

		all[key] = v
		return all, nil
	})
}

// JoinOptionalFlagValues turns `--shell bash` into `--shell=bash`, and does the same for `--python-batches pandas`.
// These values are optional, so the parser would otherwise treat them as input files. An unsupported shell is
// joined too, so that parseShell can give advice about it.
func JoinOptionalFlagValues(args []string) []string {
	shells := []string{"sh", "bash", "dash", "zsh", "ksh", "fish", "csh", "tcsh"}
	for i := 0; i+1 < len(args) && args[i] != "--" && args[i] != valueListSeparator; i++ {
		value := args[i+1]
		isShell := args[i] == "--shell" && slices.Contains(shells, strings.TrimPrefix(strings.TrimPrefix(value, "/usr"), "/bin/"))
		isType := args[i] == "--python-batches" && slices.Contains(pythonBatchTypes(), value)
		if isShell || isType {
			args = slices.Concat(args[:i], []string{args[i] + "=" + value}, args[i+2:])
		}
	}
	return args
}

// parseShell parses the value of --shell: a shell's name, true or false.
func parseShell(s string) (protoreflect.EnumNumber, error) {
	switch on, err := strconv.ParseBool(s); {
	case s == "bash":
		return pb.Shell_SHELL_BASH.Number(), nil
	case s == "sh" || on:
		return pb.Shell_SHELL_SH.Number(), nil
	case err != nil:
		return 0, fmt.Errorf(`%q is neither sh nor bash: write --shell=bash, or for another shell --command "zsh -c 'SCRIPT'"`, s)
	}
	return pb.Shell_SHELL_UNSPECIFIED.Number(), nil
}

// parseExitStatuses parses a list of exit statuses, such as "0,1".
func parseExitStatuses(s string) ([]any, error) {
	var all []any
	for part := range strings.SplitSeq(s, ",") {
		n, err := strconv.ParseUint(strings.TrimSpace(part), 10, 8)
		if err != nil {
			return nil, fmt.Errorf("%q is not an exit status from 0 to 255", part)
		}
		all = append(all, uint32(n))
	}
	return all, nil
}

// addListFlag adds a repeatable flag for a list field. Each use of the flag, such as --csv-null NA, adds one
// element.
func (f *Flags) addListFlag(name, path, placeholder, usage string) {
	var all []any
	addRepeatableFlag(f, name, path, placeholder, usage, func(s string) ([]any, error) {
		all = append(all, s)
		return all, nil
	})
}

// byteEscapePattern matches \t and \xNN, the escapes for bytes that are hard to type in a shell.
var byteEscapePattern = regexp.MustCompile(`\\t|\\x[[:xdigit:]]{2}`)

// unescapeBytes replaces the escapes \t and \xNN with their bytes, and keeps other backslashes. If s is the
// word "tab", it returns a tab.
func unescapeBytes(s string) string {
	if s == "tab" {
		return "\t"
	}
	return byteEscapePattern.ReplaceAllStringFunc(s, func(escape string) string {
		b, _ := strconv.Unquote(`"` + escape + `"`) // every match is a valid escape
		return b
	})
}

// parseByte parses a one-byte CSV option, such as the quote. The empty string is allowed.
func parseByte(s string) (string, error) {
	if b := unescapeBytes(s); len(b) <= 1 {
		return b, nil
	}
	return "", fmt.Errorf(`%q is not one byte (\t is a tab)`, s)
}

// parseDelimiter parses the value of --csv-delimiter: the word "whitespace", or text that may contain
// escapes such as \t.
func parseDelimiter(s string) (string, error) {
	if s == "whitespace" {
		return jobspec.WhitespaceDelimiter, nil
	}
	return unescapeBytes(s), nil
}

// parseCommaList parses a comma-separated list, such as "a, b".
func parseCommaList(s string) (all []any, _ error) {
	for part := range strings.SplitSeq(s, ",") {
		all = append(all, strings.TrimSpace(part))
	}
	return all, nil
}

// parseMessageValue parses text into a message of type M, such as a rate, that users write as a single value. It
// returns nil for empty text.
func parseMessageValue[M proto.Message](s string) (any, error) {
	m, err := jobspec.ParseScalarMessage[M](s)
	if err != nil || s == "" {
		return nil, err
	}
	return m.ProtoReflect(), nil
}

func parseDuration(s string) (protoreflect.Message, error) {
	d, err := jobspec.ParseDuration(s)
	if err != nil && unitlessNumberPattern.MatchString(s) {
		err = fmt.Errorf("%w: for seconds, write %ss", err, s)
	}
	return durationpb.New(d).ProtoReflect(), err
}

// unitlessNumberPattern matches a number without a unit.
var unitlessNumberPattern = regexp.MustCompile(`^\d*\.?\d+$`)

func parseUnsigned[T uint32 | uint64](s string) (T, error) {
	n, err := strconv.ParseUint(s, 10, 64)
	if err != nil || uint64(T(n)) != n {
		return 0, fmt.Errorf("%q is not a whole number, 0 or more", s)
	}
	return T(n), nil
}

func parseInt32(s string) (int32, error) {
	n, err := strconv.ParseInt(s, 10, 32)
	if err != nil {
		return 0, fmt.Errorf("%q is not a whole number", s)
	}
	return int32(n), nil
}

func parseFloat(s string) (float64, error) {
	n, err := strconv.ParseFloat(s, 64)
	if err != nil {
		return 0, fmt.Errorf("%q is not a number", s)
	}
	return n, nil
}
