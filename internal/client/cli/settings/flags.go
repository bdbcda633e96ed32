package settings

import (
	encodingcsv "encoding/csv"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/millrace/millrace/internal/contract/jobspec"
)

// Flags adds settings to a command's flags. Each method takes a pointer to the variable that receives
// the value. The variable's initial value is the default. If the default is computed at run time
// instead, describe it in the argument defaultText, as in "all cores".
type Flags struct{ *pflag.FlagSet }

// flagValue implements pflag.Value by calling the functions in its fields.
type flagValue struct {
	placeholder string
	reset       func() // empties a list or a map; nil for a single value
	format      func() string
	parse       func(string) error

	isRepeatable bool // see MarkRepeatable
	beginsStep   bool // see MarkBeginsStep
	oncePerStep  bool // see MarkOncePerStep
}

func (v *flagValue) String() string     { return v.format() }
func (v *flagValue) Type() string       { return v.placeholder }
func (v *flagValue) Set(s string) error { return v.parse(s) }

// FuncValue returns a pflag.Value that passes the flag's argument to the given function. The placeholder, such as
// "file", stands for that argument in the help. To let the environment and the config file set the flag too, call
// MarkAsSetting.
func FuncValue(placeholder string, parse func(string) error) pflag.Value {
	var text string
	return &flagValue{placeholder: placeholder, format: func() string { return text }, parse: func(s string) error {
		if err := parse(s); err != nil {
			return err
		}
		text = s
		return nil
	}}
}

// addSetting adds a setting of type T. The functions parse and format convert the value from and to text.
func addSetting[T any](
	f Flags, to *T, name, placeholder, defaultText, usage string, parse func(string) (T, error), format func(T) string,
) *pflag.Flag {
	v := &flagValue{placeholder: placeholder, format: func() string { return format(*to) }}
	v.parse = func(s string) error {
		parsed, err := parse(s)
		if err != nil {
			return err
		}
		*to = parsed
		return nil
	}

	if defaultText != "" {
		usage += " (default: " + defaultText + ")"
	}
	flag := f.VarPF(v, name, "", usage)
	MarkAsSetting(flag, defaultText)
	return flag
}

// AddString adds a string setting. The placeholder, such as "file", stands for the value in the help.
func (f Flags) AddString(to *string, name, placeholder, defaultText, usage string) {
	addSetting(f, to, name, placeholder, defaultText, usage, func(s string) (string, error) { return s, nil },
		func(s string) string { return s })
}

// AddSecret adds a string setting whose value is displayed as asterisks.
func (f Flags) AddSecret(to *string, name, placeholder, usage string) {
	addSetting(f, to, name, placeholder, "", usage, func(s string) (string, error) { return s, nil },
		func(s string) string { return strings.Repeat("*", min(len(s), 3)) })
}

// AddChoice adds a setting that must be one of the given words.
func (f Flags) AddChoice(to *string, name, defaultText, usage string, words ...string) {
	addSetting(f, to, name, "name", defaultText, usage+": "+strings.Join(words, ", "), func(s string) (string, error) {
		if !slices.Contains(words, s) {
			return "", fmt.Errorf("%q is not one of %s", s, strings.Join(words, ", "))
		}
		return s, nil
	}, func(s string) string { return s })
}

// AddDuration adds a duration setting with a minimum.
func (f Flags) AddDuration(to *time.Duration, name, defaultText string, minimum time.Duration, usage string) {
	addSetting(f, to, name, "time", defaultText, usage, DurationParser(minimum), durationFormatter(defaultText))
}

// AddDeadline adds a setting for a point in time. The user gives either an RFC 3339 time or a duration from now. The
// zero time means that there is no deadline.
func (f Flags) AddDeadline(to *time.Time, name, usage string) {
	addSetting(f, to, name, "time", "never", usage, func(s string) (time.Time, error) {
		if d, err := jobspec.ParseDuration(s); err == nil {
			return time.Now().Add(d), nil
		}
		t, err := time.Parse(time.RFC3339, s)
		if err != nil {
			err = fmt.Errorf("%q is neither a time such as 2030-01-31T18:00:00Z, nor a duration such as 4h", s)
		}
		return t, err
	}, func(t time.Time) string {
		if t.IsZero() {
			return ""
		}
		return t.Format(time.RFC3339)
	})
}

// DurationParser returns a function that parses a duration. The function rejects values below the minimum.
func DurationParser(minimum time.Duration) func(string) (time.Duration, error) {
	return func(s string) (time.Duration, error) {
		d, err := jobspec.ParseDuration(s)
		if err == nil && d < minimum {
			err = fmt.Errorf("%s is too short: use at least %s", s, jobspec.FormatDuration(minimum))
		}
		return d, err
	}
}

// durationFormatter returns a function that formats durations as in a job file. If defaultText is set, zero means
// "use the default" and is formatted as "".
func durationFormatter(defaultText string) func(time.Duration) string {
	return func(d time.Duration) string {
		if d == 0 && defaultText != "" {
			return ""
		}
		return jobspec.FormatDuration(d)
	}
}

// AddByteSize adds a size setting with a minimum.
func (f Flags) AddByteSize(to *int64, name, defaultText string, minimum int64, usage string) {
	addSetting(f, to, name, "size", defaultText, usage, func(s string) (int64, error) {
		n, err := jobspec.ParseBytes(s)
		if err == nil && n < minimum {
			err = fmt.Errorf("%s is too small: use at least %s", s, formatBytes(minimum))
		}
		return n, err
	}, func(n int64) string {
		if n == 0 && defaultText != "" {
			return ""
		}
		return formatBytes(n)
	})
}

// formatBytes formats a size in the largest binary unit that gives a whole number, such as 512MiB.
func formatBytes(n int64) string {
	units := []string{"", "KiB", "MiB", "GiB", "TiB"}
	i := 0
	for n != 0 && n%1024 == 0 && i < len(units)-1 {
		n = n / 1024
		i++
	}
	return strconv.FormatInt(n, 10) + units[i]
}

// AddInt adds an integer setting with a minimum.
func (f Flags) AddInt(to *int, name, defaultText string, minimum int, usage string) {
	addSetting(f, to, name, "N", defaultText, usage, func(s string) (int, error) {
		n, err := strconv.Atoi(s)
		if err != nil || n < minimum {
			return 0, fmt.Errorf("%q is not a whole number, %d or more", s, minimum)
		}
		return n, nil
	}, func(n int) string {
		if n == 0 && defaultText != "" {
			return ""
		}
		return strconv.Itoa(n)
	})
}

// AddBool adds a boolean setting. Its flag needs no value.
func (f Flags) AddBool(to *bool, name, usage string) {
	flag := addSetting(f, to, name, "bool", "", usage, func(s string) (bool, error) {
		b, err := strconv.ParseBool(s)
		if err != nil {
			return false, fmt.Errorf("%q is neither true nor false", s)
		}
		return b, nil
	}, strconv.FormatBool)
	flag.NoOptDefVal = "true"
}

// AddList adds a setting that is a list of strings.
func (f Flags) AddList(to *[]string, name, placeholder, defaultText, usage string) {
	isSet := false
	flag := addSetting(f, to, name, placeholder, defaultText, usage, func(s string) ([]string, error) {
		texts, err := splitList(s)
		if err != nil {
			return nil, err
		}

		before := *to
		if !isSet {
			// the first value replaces the default
			before = nil
			isSet = true
		}
		return append(before, texts...), nil
	}, joinList)
	flag.Value.(*flagValue).reset = func() { isSet = false }
}

// AddMap adds a map setting, which the user writes as NAME=VALUE pairs. If check is not nil, it
// validates each pair.
func (f Flags) AddMap(to *map[string]string, name, placeholder, usage string, check func(name, value string) error) {
	flag := addSetting(f, to, name, placeholder, "", usage, func(s string) (map[string]string, error) {
		texts, err := splitList(s)
		if err != nil {
			return nil, err
		}

		all := maps.Clone(*to)
		if all == nil {
			all = map[string]string{}
		}
		for _, text := range texts {
			key, v, ok := strings.Cut(text, "=")
			if !ok || key == "" {
				return nil, fmt.Errorf("%q is not %s", text, placeholder)
			}
			if _, twice := all[key]; twice {
				return nil, fmt.Errorf("%s is given twice", key)
			}
			if check != nil {
				if err := check(key, v); err != nil {
					return nil, err
				}
			}
			all[key] = v
		}
		return all, nil
	}, func(all map[string]string) string { return joinList(formatPairs(all)) })
	flag.Value.(*flagValue).reset = func() { *to = nil }
}

// formatPairs returns a map's entries as NAME=VALUE, sorted by name.
func formatPairs(all map[string]string) []string {
	texts := make([]string, 0, len(all))
	for _, key := range slices.Sorted(maps.Keys(all)) {
		texts = append(texts, key+"="+all[key])
	}
	return texts
}

// splitList splits a comma-separated list. As in CSV, a value that contains a comma is quoted.
func splitList(s string) ([]string, error) {
	if s == "" {
		return nil, nil
	}
	texts, err := encodingcsv.NewReader(strings.NewReader(s)).Read()
	if err != nil {
		return nil, fmt.Errorf("%q is not a list: separate values with commas, and put double quotes around a value that contains a comma", s)
	}
	return texts, nil
}

// joinList is the inverse of splitList.
func joinList(texts []string) string {
	if len(texts) == 0 {
		return ""
	}
	var b strings.Builder
	w := encodingcsv.NewWriter(&b)
	if err := w.Write(texts); err != nil {
		return strings.Join(texts, ",")
	}
	w.Flush()
	return strings.TrimSuffix(b.String(), "\n")
}
