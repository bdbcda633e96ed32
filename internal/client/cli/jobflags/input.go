package jobflags

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"strconv"
	"strings"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
)

// resolveQueryInputs checks the tables that a job's queries read. It returns an error if a query reads `input` but
// the job has none. If a query reads a pipe, it adds the pipe to spec.Tables. The queries are parsed
// only if their text mentions such a table.
func resolveQueryInputs(ctx context.Context, spec *pb.JobSpec) error {
	if catalog.AnyQueryTokenMatches(spec, jobspec.IsStageInputAlias) && catalog.LacksInput(ctx, spec) {
		return catalog.ErrNoInput
	}

	isPipe := func(path string) bool { return path == runner.StdinPath || strings.HasPrefix(path, "/dev/fd/") }
	if !catalog.AnyQueryTokenMatches(spec, isPipe) {
		return nil
	}
	// JobTables lists the declared tables first, so skip those. The others are the files that the queries name.
	for _, t := range catalog.JobTables(ctx, spec)[len(spec.GetTables()):] {
		for _, path := range t.GetSource().GetFiles() {
			// Declare the pipe as a table of the job, so that its content is copied to a file first.
			if isPipe(path) {
				if spec.Tables == nil {
					spec.Tables = map[string]string{}
				}
				spec.Tables[path] = path
			}
		}
	}
	return nil
}

// readsNoFile reports whether a job starts with a valid query that needs no input, and has no tables.
func readsNoFile(ctx context.Context, spec *pb.JobSpec) bool {
	if jobspec.HasInput(spec) || jobspec.LacksRequiredInput(spec) {
		return false
	}
	_, err := catalog.FirstStageTables(ctx, spec)
	return err == nil && len(catalog.JobTables(ctx, spec)) == 0
}

// braceRangePattern matches a range such as {000..099}. WebDataset uses such ranges to name its shards.
var braceRangePattern = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^(.*)\{(\d{1,9})\.\.(\d{1,9})\}(.*)$`) })

// expandBraceRanges expands a quoted range in each path, as a shell would. A path that exists stays as it is.
func expandBraceRanges(paths []string) (all []string) {
	const maxPaths = 100_000
	for _, path := range paths {
		var match []string
		if strings.Contains(path, "..") && connectorspec.KindForURL(path) == nil {
			match = braceRangePattern().FindStringSubmatch(path)
		}
		if match == nil {
			all = append(all, path)
			continue
		}

		first, _ := strconv.Atoi(match[2])
		last, _ := strconv.Atoi(match[3])
		if _, err := os.Lstat(path); err == nil || last < first || last-first >= maxPaths {
			all = append(all, path)
			continue
		}
		for n := first; n <= last; n++ {
			all = append(all, fmt.Sprintf("%s%0*d%s", match[1], len(match[2]), n, match[4]))
		}
	}
	return all
}

// resolveConnectorInput handles a connector's URL among a source's files. A connector with dedicated fields in the
// source, such as Kafka, moves the URL there. The method also sets f.hasUnboundedInputArg for resolveStreamMode.
func (f *Flags) resolveConnectorInput(s *pb.Source) error {
	for _, path := range s.GetFiles() {
		kind := connectorspec.KindForURL(path)
		if kind == nil {
			continue
		}
		f.hasUnboundedInputArg = kind.StreamsByDefault && connectorspec.SourceFieldName(s) == ""
		if kind.ConvertURLToSource != nil {
			return kind.ConvertURLToSource(s)
		}
	}
	return nil
}
