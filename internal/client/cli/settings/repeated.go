package settings

import (
	"fmt"

	"github.com/spf13/pflag"
)

// Repeatable marks a flag as repeatable, which means that it collects the values of all its uses. It returns v,
// which must have been created by Func.
func Repeatable(v pflag.Value) pflag.Value {
	v.(*value).repeatable = true
	return v
}

// BeginsStep marks a flag that adds a step to a job each time it is used, such as --sql. The value v must have
// been created by Func.
func BeginsStep(v pflag.Value) { v.(*value).beginsStep = true }

// OncePerStep marks a flag that may be given once for each step of a job. The value v must have been created by
// Func.
func OncePerStep(v pflag.Value) { v.(*value).oncePerStep = true }

// IsRepeatable reports whether a flag collects the values of all its uses.
func IsRepeatable(flag *pflag.Flag) bool {
	switch v := flag.Value.(type) {
	case *value:
		return v.repeatable || v.reset != nil
	case pflag.SliceValue:
		return true
	}
	return flag.Value.Type() == "stringToString"
}

// CheckRepeats returns an error if a single-valued flag appears twice on a command line. A switch such as -q may
// be repeated with the same value. CheckRepeats doesn't change any flag's value.
func CheckRepeats(flags *pflag.FlagSet, args []string) error {
	type place struct {
		flag *pflag.Flag
		step int
	}
	var places []place
	var texts []string
	parser := pflag.NewFlagSet("", pflag.ContinueOnError)
	steps := 0
	parser.AddFlagSet(flags)
	// Ignore parse errors, because they are reported when the command parses its arguments itself.
	_ = parser.ParseAll(args, func(flag *pflag.Flag, text string) error {
		at := place{flag: flag}
		if v, ours := flag.Value.(*value); ours && v.beginsStep {
			steps++
		} else if ours && v.oncePerStep {
			at.step = steps
		}
		places = append(places, at)
		texts = append(texts, text)
		return nil
	})
	given := map[place]string{}
	for i, at := range places {
		if steps < 2 {
			at.step = 0
		}
		before, twice := given[at]
		sameSwitch := at.flag.NoOptDefVal != "" && texts[i] == before
		if twice && !sameSwitch && !IsRepeatable(at.flag) {
			return &RepeatError{at.flag, at.step}
		}
		given[at] = texts[i]
	}
	return nil
}

// RepeatError is the error of CheckRepeats. It doesn't quote the values, which may be secrets.
type RepeatError struct {
	Flag *pflag.Flag
	// Step is the number of the job's step for which the flag was repeated. It is 0 if the flag doesn't belong to
	// a step.
	Step int
}

func (e *RepeatError) Error() string {
	name := "--" + e.Flag.Name
	if e.Flag.Shorthand != "" {
		name += " (-" + e.Flag.Shorthand + ")"
	}
	if e.Step > 0 {
		name = fmt.Sprintf("step %d: %s", e.Step, name)
	}
	return fmt.Sprintf("%s is given twice, but takes one value: keep one", name)
}
