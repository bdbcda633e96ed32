package settings

import (
	"fmt"

	"github.com/spf13/pflag"
)

// Repeatable marks a flag value from Func as repeatable, and returns it. Such a flag collects the values of all
// its uses.
func Repeatable(v pflag.Value) pflag.Value {
	v.(*value).repeatable = true
	return v
}

// BeginsStep marks a flag value from Func: each use of the flag adds a step to a job.
func BeginsStep(v pflag.Value) { v.(*value).beginsStep = true }

// OncePerStep marks a flag value from Func: the flag may be given once after each step.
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

// CheckRepeats returns an error if a command line gives a flag twice, although the flag keeps only one
// value. A switch such as -q may be repeated with the same value. CheckRepeats sets no flag.
func CheckRepeats(flags *pflag.FlagSet, args []string) error {
	type place struct {
		flag *pflag.Flag
		step int
	}
	var places []place
	var texts []string
	parser, steps := pflag.NewFlagSet("", pflag.ContinueOnError), 0
	parser.AddFlagSet(flags)
	_ = parser.ParseAll(args, func(flag *pflag.Flag, text string) error { // the command's own parser reports other errors
		at := place{flag: flag}
		if v, ours := flag.Value.(*value); ours && v.beginsStep {
			steps++
		} else if ours && v.oncePerStep {
			at.step = steps
		}
		places, texts = append(places, at), append(texts, text)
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
	// Step is the number of the step that the flag belongs to, or 0.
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
