package cli

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/millrace/millrace/internal/client/cli/settings"
)

const (
	settingsPage  = docs + "reference/settings.md"
	settingsBegin = "<!-- settings: begin; go test ./internal/client/cli -run TestDocs -update -->\n"
	settingsEnd   = "<!-- settings: end -->"
)

// The table of settings is generated from the flags.
func TestDocsListEverySetting(t *testing.T) {
	generated(t, settingsPage, settingsBegin, settingsTable(t), settingsEnd)
}

// generated checks the generated section of a page, which lies between two marker texts. The section must equal
// the given text. With -update, it writes the text there instead.
func generated(t *testing.T, path, begin, part, end string) {
	t.Helper()
	text := page(t, path)
	head, rest, found := strings.Cut(text, begin)
	_, tail, ended := strings.Cut(rest, end)
	if !found || !ended {
		t.Fatalf("%s lacks the marker %s", path, begin)
	}
	want := head + begin + part + end + tail
	if want == text {
		return
	}
	if !*update {
		t.Fatalf("%s is out of date: run go test ./internal/client/cli -run TestDocs -update", path)
	}
	if err := os.WriteFile(path, []byte(want), 0o644); err != nil {
		t.Fatal(err)
	}
}

// settingRow is a flag and the commands that share it.
type settingRow struct {
	flag *pflag.Flag
	of   []string
}

func settingsTable(t *testing.T) string {
	t.Helper()
	var rows []settingRow
	root := docsApp(t).root()
	for _, cmd := range allCommands(root) {
		if cmd.Name() == configName {
			continue
		}
		for _, flag := range settings.Of(cmd) {
			rows = addSetting(rows, cmd, flag, root.PersistentFlags().Lookup(flag.Name) == flag)
		}
	}
	var b strings.Builder
	b.WriteString("| flag | commands | default | meaning |\n|---|---|---|---|\n")
	for _, row := range rows {
		fmt.Fprintf(&b, "| `--%s` | %s | %s | %s |\n", row.flag.Name, strings.Join(row.of, ", "),
			cell(settings.Default(row.flag)), meaning(row.flag))
	}
	return b.String()
}

// addSetting adds a command's flag to the table. If an identical flag already has a row, it adds the command to
// that row instead of adding a row.
func addSetting(rows []settingRow, cmd *cobra.Command, flag *pflag.Flag, everywhere bool) []settingRow {
	of := strings.TrimPrefix(cmd.CommandPath(), cmd.Root().Name()+" ")
	keys := flag.Name == "pki" || strings.HasPrefix(flag.Name, "tls-")
	switch {
	case everywhere:
		of = "all"
	case flag.Name == "server" && cmd.Parent().Name() == upName:
		return rows // `up` takes --server only as a flag, not as a setting
	case flag.Name == "server", keys && of != coordinatorName && of != workerName:
		of = "clients"
	case cmd.Name() == "local" && slices.Contains([]string{"data-root", "slots", "max-memory", "listen"}, flag.Name):
		// These flags have defaults of their own, so they get their own rows.
	case cmd.Parent().Name() == upName && slices.Contains(slices.Concat(upPoolFlags, upWorkerFlags, upCoordinatorFlags), flag.Name):
		of = upName
	}
	for i, row := range rows {
		if row.flag.Name == flag.Name && row.flag.Usage == flag.Usage && row.flag.DefValue == flag.DefValue {
			if !slices.Contains(row.of, of) {
				rows[i].of = append(rows[i].of, of)
			}
			return rows
		}
	}
	return append(rows, settingRow{flag, []string{of}})
}

// cell formats a default value for the table.
func cell(text string) string {
	switch {
	case text == "":
		return "none"
	case strings.Contains(text, " "):
		return text
	}
	return "`" + text + "`"
}

// meaning returns a flag's help text without its default, which has its own column.
func meaning(flag *pflag.Flag) string {
	usage := flag.Usage
	if otherwise := settings.Default(flag); otherwise != flag.DefValue {
		usage = strings.TrimSuffix(usage, " (default: "+otherwise+")")
	}
	return strings.ReplaceAll(usage, "|", `\|`)
}
