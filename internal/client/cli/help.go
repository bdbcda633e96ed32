package cli

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/millrace/millrace/internal/client/cli/jobflags"
)

// A job has too many flags for one alphabetical list. This file prints them in titled groups: `run --help` shows the
// groups that most jobs need, and each help topic (help_topics.go) shows further groups.

// helpWidth is the maximum width of a help text, in characters.
const helpWidth = 80

// flagGroup is a titled section of flags in a command's full help.
type flagGroup struct {
	title string
	flags []string
}

// limitFlagsPlaceholder is a placeholder in flagGroup.flags. It stands for every flag that sets one of a job's limits.*
// fields, unless some group already lists that flag by name.
const limitFlagsPlaceholder = "limits.*"

// runFlagGroups are the sections of flags in `run --help`. The other flags of a job are in helpTopics.
var runFlagGroups = []flagGroup{
	{"Process the input", []string{"sql", "command", "python", "table", "param"}},
	{"Read the input", []string{"format", "types", "incremental", "follow"}},
	{"Write the result", []string{"output", "output-format", "overwrite", "append", "partition-by", "output-name", "skip-existing"}},
	{"Set the batch size and the delay", []string{"batch", "delay", "latency"}},
	{"Run programs and functions", []string{"concurrency", "rate", "each-line", "shell", "ok-exit", "env", "python-batches", "call-size", "ssh"}},
	{"Handle failures", []string{"max-bad", "retries", limitFlagsPlaceholder, "key"}},
	{"Inspect the job", []string{"explain", "dry-run", "web", "quiet", "help"}},
}

// allRunFlagGroups returns the sections of `run --help` and of all help topics. Together, they list each flag of `run`
// exactly once.
func allRunFlagGroups() []flagGroup {
	groups := slices.Clone(runFlagGroups)
	for _, topic := range helpTopics {
		groups = append(groups, topic.flagGroups...)
	}
	return groups
}

// usageTemplate returns cobra's usage template, changed so that its lines fit in helpWidth.
func usageTemplate(cmd *cobra.Command) string {
	wrapped := fmt.Sprintf("FlagUsagesWrapped %d", helpWidth)
	replacer := strings.NewReplacer("FlagUsages ", wrapped+" ", "for more information about a command", "for details")
	return replacer.Replace(cmd.UsageTemplate())
}

// setHelpFlagGroups makes cmd's help list its flags in the given sections. Any further arguments are texts to print at
// the end of the help.
func setHelpFlagGroups(cmd *cobra.Command, groups []flagGroup, end ...string) {
	cmd.SetUsageFunc(func(cmd *cobra.Command) error {
		_, err := fmt.Fprintf(cmd.OutOrStderr(), "Usage:\n  %s\n\nExamples:\n%s\n%s\nGlobal Flags:\n%s%s", cmd.UseLine(), cmd.Example,
			formatFlagGroups(cmd, groups), cmd.InheritedFlags().FlagUsagesWrapped(helpWidth), strings.Join(end, ""))
		return err
	})
}

// formatFlagGroups returns one help section for each group, with only the flags that cmd has. An empty line precedes
// each section.
func formatFlagGroups(cmd *cobra.Command, groups []flagGroup) string {
	var b strings.Builder
	for _, group := range groups {
		if flags := selectFlags(cmd, group.expandedFlagNames()); flags.HasAvailableFlags() {
			fmt.Fprintf(&b, "\n%s:\n%s", group.title, flags.FlagUsagesWrapped(helpWidth))
		}
	}
	return b.String()
}

// expandedFlagNames returns the names of g's flags. It expands the placeholder limitFlagsPlaceholder into the flags for
// a job's limits.* fields. The expansion skips flags that any group already lists by name.
func (g flagGroup) expandedFlagNames() []string {
	at := slices.Index(g.flags, limitFlagsPlaceholder)
	if at < 0 {
		return g.flags
	}

	var limits []string
	all := allRunFlagGroups()
	for _, flag := range jobflags.FlagFields() {
		named := slices.ContainsFunc(all, func(g flagGroup) bool { return slices.Contains(g.flags, flag.Flag) })
		if strings.HasPrefix(flag.Path, "limits.") && !named {
			limits = append(limits, flag.Flag)
		}
	}
	return slices.Concat(g.flags[:at], limits, g.flags[at+1:])
}

// selectFlags returns those of the named flags that cmd has, in the order of the names.
func selectFlags(cmd *cobra.Command, names []string) *pflag.FlagSet {
	set := pflag.NewFlagSet("", pflag.ContinueOnError)
	set.SortFlags = false
	for _, name := range names {
		if flag := cmd.Flags().Lookup(name); flag != nil {
			set.AddFlag(flag)
		}
	}
	return set
}
