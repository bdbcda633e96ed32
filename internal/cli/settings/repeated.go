package settings

import (
	"fmt"

	"github.com/spf13/pflag"
)

// Repeatable marks a value from Func as one that collects all uses of its flag, and returns it.
func Repeatable(v pflag.Value) pflag.Value {
	v.(*value).repeatable = true
	return v
}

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
func CheckRepeats(flags *pflag.FlagSet, args []string) (repeated error) {
	parser, given := pflag.NewFlagSet("", pflag.ContinueOnError), map[*pflag.Flag]string{}
	parser.AddFlagSet(flags)
	_ = parser.ParseAll(args, func(flag *pflag.Flag, text string) error { // the command's own parser reports other errors
		before, twice := given[flag]
		sameSwitch := flag.NoOptDefVal != "" && text == before
		if twice && !sameSwitch && !IsRepeatable(flag) && repeated == nil {
			repeated = &RepeatError{flag}
		}
		given[flag] = text
		return nil
	})
	return repeated
}

// RepeatError is the error of CheckRepeats. It doesn't quote the values, which may be secrets.
type RepeatError struct{ Flag *pflag.Flag }

func (e *RepeatError) Error() string {
	name := "--" + e.Flag.Name
	if e.Flag.Shorthand != "" {
		name += " (-" + e.Flag.Shorthand + ")"
	}
	return fmt.Sprintf("%s is given twice, but takes one value: keep one", name)
}
