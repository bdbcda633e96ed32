package cli

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/millrace/millrace/internal/cli/jobflags"
)

// helpWidth is the maximum width of a help text, in characters.
const helpWidth = 80

// flagGroup is a titled section of flags in a command's full help.
type flagGroup struct {
	title string
	flags []string
}

// otherLimits is a placeholder in flagGroup.flags. It stands for the flags that set a job's limits.*
// fields. Flags that a group lists by name are left out.
const otherLimits = "limits.*"

// runGroups are the sections of flags in `run --help`. The most commonly used sections come first.
var runGroups = []flagGroup{
	{"Process the input", append(jobflags.Processors, "table", "table-option")},
	{"Write the result", []string{"output", "output-format", "unordered", "keep-order", "overwrite", "append", "output-name", "skip-existing", "partition-by", "overwrite-partitions", "single", "compression", "row-group-size"}},
	{"Read the input", []string{"format", "types", "all-text", "union-by-name", "encoding", "input-compression", "hive-partitioning", "hidden", "incremental", "time-zone", "record-start", "max-record"}},
	{"Handle failures", []string{"max-bad", "dead-letters", "allow-bad", "retries", otherLimits, "key", "temporary-key", ifChangedFlag, "keep", "store"}},
	{"Inspect the job", []string{"explain", "dry-run", "web", reportFlag, "stats", "events", "quiet", "name", "help"}},
	{"Run a program (--command)", []string{"each-line", "tag", "shell", "ok-exit", "env", "command-format", "command-output", "columns", "warm"}},
	{"Call a Python function (--python)", []string{"python-arg", "threads", "python-batches", "size", "python-format", "python-interpreter"}},
	{"Use other machines", []string{"ssh", "upload-file", "exchange-port"}},
	{"Follow a stream", []string{"follow", "since", "until", "results", "late", "keep-late", "latency", "idle", "on-gap"}},
	{"Tune resources and batch sizes (automatic by default)", []string{"slots", "cpus", "gpus", "gpu-devices", "rate", "max-memory", "concurrency",
		"batches", "batch-records", "batch-bytes", "batch-files", "partitions", "speculate", "delay"}},
	{"Set the CSV dialect (detected by default)", []string{"csv-delimiter", "csv-header", "csv-skip", "csv-quote", "csv-escape", "csv-comment",
		"csv-null", "csv-null-padding", "csv-decimal", "csv-thousands", "csv-date-format", "csv-timestamp-format", "csv-strict"}},
}

// usageTemplate returns cobra's usage template, changed to wrap flag descriptions at helpWidth.
func usageTemplate(cmd *cobra.Command) string {
	wrapped := fmt.Sprintf("FlagUsagesWrapped %d", helpWidth)
	return strings.ReplaceAll(cmd.UsageTemplate(), "FlagUsages ", wrapped+" ")
}

// groupFlags makes cmd's help list its flags in the given sections.
func groupFlags(cmd *cobra.Command, groups []flagGroup) {
	cmd.SetUsageFunc(func(cmd *cobra.Command) error {
		to := cmd.OutOrStderr()
		fmt.Fprintf(to, "Usage:\n  %s\n\nExamples:\n%s\n", cmd.UseLine(), cmd.Example)
		for _, group := range groups {
			if flags := groupOf(cmd, group.names(groups)); flags.HasFlags() {
				fmt.Fprintf(to, "\n%s:\n%s", group.title, flags.FlagUsagesWrapped(helpWidth))
			}
		}
		_, err := fmt.Fprintf(to, "\nGlobal Flags:\n%s", cmd.InheritedFlags().FlagUsagesWrapped(helpWidth))
		return err
	})
}

// names returns the names of g's flags. It expands the placeholder otherLimits into the flags for a
// job's limits.* fields. The expansion skips flags that any group already lists by name.
func (g flagGroup) names(all []flagGroup) []string {
	at := slices.Index(g.flags, otherLimits)
	if at < 0 {
		return g.flags
	}
	var limits []string
	for _, flag := range jobflags.Fields() {
		named := slices.ContainsFunc(all, func(g flagGroup) bool { return slices.Contains(g.flags, flag.Flag) })
		if strings.HasPrefix(flag.Path, "limits.") && !named {
			limits = append(limits, flag.Flag)
		}
	}
	return slices.Concat(g.flags[:at], limits, g.flags[at+1:])
}

func groupOf(cmd *cobra.Command, names []string) *pflag.FlagSet {
	set := pflag.NewFlagSet("", pflag.ContinueOnError)
	set.SortFlags = false
	for _, name := range names {
		if flag := cmd.Flags().Lookup(name); flag != nil {
			set.AddFlag(flag)
		}
	}
	return set
}
