// Package settings resolves a command's settings. It decides where a value can come from, which
// source wins, and how values are parsed and errors reported. The commands define the settings.
//
// A setting is a flag that can also be set in the environment or in a config file (see MarkAsSetting). Its value
// comes from the first of these sources that has one:
//
//  1. the flag, --keep-for 2h
//  2. the environment, MILLRACE_KEEP_FOR=2h
//  3. the config file, under the command's name: `coordinator: {keep-for: 2h}`
//  4. the config file, at the top level: `keep-for: 2h`
//  5. the default
//
// For a list, repeat the flag or separate the values with commas. The config file also accepts a
// YAML list, and a YAML mapping for NAME=VALUE pairs.
package settings

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// EnvPrefix is the prefix of every setting's environment variable.
const EnvPrefix = "MILLRACE_"

// The values of Setting.Origin.
const (
	FromFlag        = "flag"
	FromEnvironment = "environment"
	FromFile        = "file"
	FromDefault     = "default"
)

// Setting is a setting's effective value, and its source.
type Setting struct {
	// Name is the name of the flag, and the key in the config file.
	Name string
	// Value is the setting's value as text. If the value is a default that is computed at run time,
	// Value is a description such as "all cores".
	Value string
	// Origin is the kind of source, such as FromFlag.
	Origin string
	// Where locates the value's source: an environment variable's name, or a config file's path and
	// line. It is empty for a flag or a default.
	Where string
}

// EnvVarName returns the name of a setting's environment variable.
func EnvVarName(name string) string {
	return EnvPrefix + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))
}

// settingAnnotationKey is the key of the flag annotation that marks a setting.
const settingAnnotationKey = "millrace_setting"

// MarkAsSetting turns a flag into a setting, so that the environment and the config file can set the flag too.
// If the default is computed at run time, describe it in defaultText, as in "all cores". Otherwise
// leave defaultText empty.
func MarkAsSetting(flag *pflag.Flag, defaultText string) {
	if flag.Annotations == nil {
		flag.Annotations = map[string][]string{}
	}
	flag.Annotations[settingAnnotationKey] = []string{defaultText}
}

func isSetting(flag *pflag.Flag) bool { return flag.Annotations[settingAnnotationKey] != nil }

// DefaultText returns a setting's default value as text. For a default that is computed at run time, it
// returns the description that was passed to MarkAsSetting.
func DefaultText(flag *pflag.Flag) string {
	if defaultText := flag.Annotations[settingAnnotationKey]; len(defaultText) > 0 && defaultText[0] != "" {
		return defaultText[0]
	}
	return flag.DefValue
}

// ForCommand returns a command's settings. The settings that it defines itself come before those that it inherits from
// parent commands.
func ForCommand(cmd *cobra.Command) []*pflag.Flag {
	var all []*pflag.Flag
	collect := func(flag *pflag.Flag) {
		if isSetting(flag) {
			all = append(all, flag)
		}
	}
	cmd.NonInheritedFlags().VisitAll(collect)
	cmd.InheritedFlags().VisitAll(collect)
	return all
}

// Resolve reads settings from the environment and the config file. Values from the command line take
// precedence. The function lookupEnv reads an environment variable. The config file may be nil. Resolve
// returns all of the command's settings with their origins. The error lists every invalid value.
func Resolve(cmd *cobra.Command, lookupEnv func(string) (string, bool), file *ConfigFile) ([]Setting, error) {
	var all []Setting
	var errs []error
	for _, flag := range ForCommand(cmd) {
		setting, err := resolveSetting(flag, cmd.Name(), lookupEnv, file)
		all = append(all, setting)
		errs = append(errs, err)
	}
	return all, errors.Join(errs...)
}

// resolveSetting sets a flag from the first source that has a value for it, and describes the result.
func resolveSetting(flag *pflag.Flag, section string, lookupEnv func(string) (string, bool), file *ConfigFile) (Setting, error) {
	s := Setting{Name: flag.Name, Origin: FromDefault, Value: DefaultText(flag)}
	variable := EnvVarName(flag.Name)
	text, _ := lookupEnv(variable) // an empty variable counts as unset
	found := file.findEntry(section, flag.Name)

	switch {
	case flag.Changed:
		s.Origin = FromFlag
	case text != "":
		s.Origin = FromEnvironment
		s.Where = variable
		if err := flag.Value.Set(text); err != nil {
			return s, fmt.Errorf("%s: %w", variable, err)
		}
	case found != nil:
		s.Origin = FromFile
		s.Where = fmt.Sprintf("%s:%d", file.Path, found.line)
		if err := found.applyTo(flag); err != nil {
			return s, fmt.Errorf("%s: %s: %w", s.Where, flag.Name, err)
		}
	default:
		return s, nil
	}

	s.Value = flag.Value.String()
	return s, nil
}

// FindConfigFile chooses the config file to read. It returns userPath if that is set. Otherwise it returns the
// first existing file in ConfigSearchPaths. If there is none, it returns "".
func FindConfigFile(userPath string, lookupEnv func(string) (string, bool)) string {
	if userPath != "" {
		return userPath
	}
	for _, path := range ConfigSearchPaths(lookupEnv) {
		if _, err := os.Stat(path); err == nil {
			return path
		}
	}
	return ""
}

// ConfigSearchPaths returns the default locations of the config file, in the order in which they are tried.
func ConfigSearchPaths(lookupEnv func(string) (string, bool)) []string {
	var paths []string
	if folder, ok := lookupEnv("XDG_CONFIG_HOME"); ok && filepath.IsAbs(folder) {
		paths = append(paths, filepath.Join(folder, "millrace", "config.yaml"))
	} else if home, ok := lookupEnv("HOME"); ok && filepath.IsAbs(home) {
		paths = append(paths, filepath.Join(home, ".config", "millrace", "config.yaml"))
	}
	return append(paths, filepath.Join("/etc", "millrace", "config.yaml"))
}
