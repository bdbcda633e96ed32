package cli

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"
)

// allFlagsTopic is the help topic that lists every flag of `run`.
const allFlagsTopic = "flags"

// helpCommand replaces cobra's command of the same name. It also prints the help topics and the man page.
func helpCommand(root *cobra.Command) *cobra.Command {
	cmd := &cobra.Command{
		Use: "help [COMMAND | TOPIC]", Short: "Show the help of a command or a topic, or the man page",
		Long:    "Show the help of a command or a topic.\n" + formatHelpTopicList(),
		Example: "  millrace help run\n  millrace help csv\n  millrace help --man | man -l -",
	}

	man := cmd.Flags().Bool("man", false, "print the man page of all commands, in the format of man(7)")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		text := formatHelpTopic(root, strings.Join(args, " "))
		if *man {
			text = generateManPage(root)
		}
		if text != "" {
			_, err := fmt.Fprint(cmd.OutOrStdout(), text)
			return err
		}

		target, rest, err := root.Find(args)
		if err == nil && target == root {
			err = checkRootArgs(root, rest)
		}
		if err != nil {
			return err
		}
		target.InitDefaultHelpFlag()
		return target.Help()
	}

	cmd.ValidArgsFunction = func(_ *cobra.Command, args []string, _ string) (names []cobra.Completion, _ cobra.ShellCompDirective) {
		if target, _, err := root.Find(args); err == nil {
			for _, sub := range target.Commands() {
				if sub.IsAvailableCommand() {
					names = append(names, cobra.CompletionWithDesc(sub.Name(), sub.Short))
				}
			}
		}
		if len(args) == 0 {
			for _, topic := range helpTopics {
				names = append(names, cobra.CompletionWithDesc(topic.name, topic.summary))
			}
		}
		return names, cobra.ShellCompDirectiveNoFileComp
	}
	return cmd
}

// formatHelpTopicList returns the section of a help text that names the help topics.
func formatHelpTopicList() string {
	var b strings.Builder
	b.WriteString("\nMore job flags, shown by millrace help TOPIC:\n")
	for _, topic := range helpTopics {
		fmt.Fprintf(&b, "  %-9s %s\n", topic.name, topic.summary)
	}
	fmt.Fprintf(&b, "  %-9s all flags of millrace run, on one page\n", allFlagsTopic)
	return b.String()
}

// formatHelpTopic returns the page of a help topic, or "" if no topic has that name.
func formatHelpTopic(root *cobra.Command, name string) string {
	run, _, _ := root.Find([]string{runCommandName}) // can't fail: the command exists
	if name == allFlagsTopic {
		return "These are all flags of millrace run.\n" + formatFlagGroups(run, allRunFlagGroups())
	}
	for _, topic := range helpTopics {
		if topic.name == name {
			return topic.text + "\n" + formatFlagGroups(run, topic.flagGroups)
		}
	}
	return ""
}
