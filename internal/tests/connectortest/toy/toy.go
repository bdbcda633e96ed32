// Package toy is the smallest complete connector, and the example to copy. Only tests import it.
//
// The URL toy:///data/users names a table with the columns id BIGINT and name VARCHAR, which is stored in the JSON file
// /data/users. Rows are only ever appended, so the number of rows is the cursor of an incremental job.
//
// This file registers the connector, source.go reads, and sink.go writes. table.go stands in for a real system's
// client.
package toy

import (
	"path/filepath"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/engine/connector"
)

func init() {
	connector.Register(&connector.Connector{
		Kind: connectorspec.Kind{
			Name:          "toy",
			Schemes:       []string{"toy"},
			CheckInputURL: checkURL,
			CheckJob:      checkOutputURL,
			OutputTraits: func(*pb.Sink) connectorspec.OutputTraits {
				return connectorspec.OutputTraits{CommitMode: connectorspec.SendMessages, NeedsColumns: true}
			},
		},
		OpenSource:          openSource,
		ReadRecords:         readSplit,
		BookmarkSectionName: "toy",
		NewSink:             newWriter,
	})
}

// pathFromURL returns the file that a URL names.
func pathFromURL(url string) string {
	_, path, _ := strings.Cut(url, "://")
	return filepath.Clean(path)
}

// checkURL refuses a relative path, because each worker has another working directory.
func checkURL(url string) (problem, advice string) {
	if !filepath.IsAbs(pathFromURL(url)) {
		return "has no absolute path", "write it as in toy:///data/users"
	}
	return "", ""
}

// checkOutputURL checks the URL of the output. It is also called for a job that only reads a toy table.
func checkOutputURL(spec *pb.JobSpec, c connectorspec.Checker) {
	url := spec.GetSink().GetUrl().GetUrl()
	problem, advice := checkURL(url)
	if problem != "" && strings.HasPrefix(url, "toy://") {
		c.AddError("sink.url.url", problem, advice)
	}
}
