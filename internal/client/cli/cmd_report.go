package cli

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/client/web"
)

func (a *app) reportCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "report ID", Short: "Save a job's web page as one file",
		Long: `Save a job's web page as one HTML file that works offline. The file contains no
access key, but it does show the first rows of the result, bad records and
program output.`,
		Example: "  millrace report k3x9a-7\n  millrace report k3x9a-7 -o nightly.html",
		Args:    requireOneArg(missingJobMessage),
	}
	outputPath := cmd.Flags().StringP(outputFlag, "o", "", "write to this `file`, or - for standard output (default ID.html)")

	return a.asSingleJobCommand(cmd, func(ctx context.Context, conn *connection, args []string) error {
		path := cmp.Or(*outputPath, filepath.Base(args[0])+".html")
		files := commandFiles{outputPathsByFlag: map[string]string{outputFlag: path}}
		file, err := a.openFlagOutputFile(ctx, files, outputFlag, htmlReportOverwriteRule)
		if err != nil {
			return err
		}
		defer file.Close()

		if err := writeHTMLReport(ctx, file, conn.newWebDataSource(ctx, args[0]), args[0]); err != nil {
			return err
		}
		if err := file.syncContent(); err != nil {
			return failureError(err)
		}

		if _, isStream := parseFileDescriptorPath(path); isStream {
			return nil // the path would be mixed into the report, or would be of no use
		}
		return a.printNamedValue("path", path)
	})
}

// htmlReportOverwriteRule allows a report to overwrite an existing file if that file is an earlier report.
var htmlReportOverwriteRule = overwriteRule{
	canReplaceContent: func(content io.Reader) bool {
		start, _ := io.ReadAll(io.LimitReader(content, 1<<10)) // ignore errors: an unreadable file is not a report
		return bytes.Contains(start, []byte(`<meta name="generator" content="Millrace">`))
	},
	errorSuffix: " and is not a report: name another file after the flag, or delete this one",
}

func writeHTMLReport(ctx context.Context, to io.Writer, source web.DataSource, id string) error {
	html, err := web.RenderReport(ctx, source, id)
	if err != nil {
		return failureError(fmt.Errorf("write the report: %w", err))
	}
	if _, err := to.Write(html); err != nil {
		return failureError(fmt.Errorf("write the report: %w", err))
	}
	return nil
}
