package settings

import (
	"fmt"

	"github.com/spf13/pflag"
)

// MarkRepeatable marks a flag as repeatable, which means that it collects the values of all its uses. It returns v,
// which must have been created by FuncValue.
func MarkRepeatable(v pflag.Value) pflag.Value {
	v.(*flagValue).isRepeatable = true
	return v
}

// MarkBeginsStep marks a flag that adds a step to a job each time it is used, such as --sql. The value v must have
// been created by FuncValue.
func MarkBeginsStep(v pflag.Value) { v.(*flagValue).beginsStep = true }

// MarkOncePerStep marks a flag that may be given once for each step of a job. The value v must have been created by
// FuncValue.
func MarkOncePerStep(v pflag.Value) { v.(*flagValue).oncePerStep = true }

// IsRepeatable reports whether a flag collects the values of all its uses.
func IsRepeatable(flag *pflag.Flag) bool {
	switch v := flag.Value.(type) {
	case *flagValue:
		return v.isRepeatable || v.reset != nil
	case pflag.SliceValue:
		return true
	}
	return flag.Value.Type() == "stringToString"
}

// CheckRepeatedFlags returns an error if a single-valued flag appears twice on a command line. A switch such as -q may
// be repeated with the same value. CheckRepeatedFlags doesn't change any flag's value.
func CheckRepeatedFlags(flags *pflag.FlagSet, args []string) error {
	type flagInStep struct {
		flag *pflag.Flag
		step int
	}

	// List every occurrence of a flag, with the step that it belongs to.
	var occurrences []flagInStep
	var texts []string
	parser := pflag.NewFlagSet("", pflag.ContinueOnError)
	steps := 0
	parser.AddFlagSet(flags)
	// Ignore parse errors, because they are reported when the command parses its arguments itself.
	_ = parser.ParseAll(args, func(flag *pflag.Flag, text string) error {
		at := flagInStep{flag: flag}
		if v, ok := flag.Value.(*flagValue); ok && v.beginsStep {
			steps++
		} else if ok && v.oncePerStep {
			at.step = steps
		}
		occurrences = append(occurrences, at)
		texts = append(texts, text)
		return nil
	})

	previousValues := map[flagInStep]string{}
	for i, at := range occurrences {
		if steps < 2 { // with only one step, a flag means the same before and after it
			at.step = 0
		}
		before, twice := previousValues[at]
		sameSwitch := at.flag.NoOptDefVal != "" && texts[i] == before
		if twice && !sameSwitch && !IsRepeatable(at.flag) {
			return &RepeatedFlagError{at.flag, at.step}
		}
		previousValues[at] = texts[i]
	}
	return nil
}

// RepeatedFlagError is the error of CheckRepeatedFlags. It doesn't quote the values, which may be secrets.
type RepeatedFlagError struct {
	Flag *pflag.Flag
	// Step is the number of the job's step for which the flag was repeated. It is 0 if the flag doesn't belong to
	// a step.
	Step int
}

func (e *RepeatedFlagError) Error() string {
	name := "--" + e.Flag.Name
	if e.Flag.Shorthand != "" {
		name += " (-" + e.Flag.Shorthand + ")"
	}
	if e.Step > 0 {
		name = fmt.Sprintf("step %d: %s", e.Step, name)
	}
	return fmt.Sprintf("%s is given twice, but takes one value: keep one", name)
}
