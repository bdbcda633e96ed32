package advice

import (
	"regexp"
	"slices"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// syntaxErrorPattern matches the errors that DuckDB reports for a query that uses another engine's streaming syntax.
const syntaxErrorPattern = `syntax error at or near|Function with name (tumble|hop|session|window|proctime)\w* does not exist`

// dialectHints has hints for queries that use the syntax of Flink, Spark or ksqlDB. Each row has one pattern for
// the error and one for the query. The first row in which both patterns match is used.
var dialectHints = []struct{ failure, query, hint string }{
	{syntaxErrorPattern, `\b(hop|hopping)\s*\(|\bwindow\s*\([^,()]+,[^,()]+,`,
		"for hopping windows, write GROUP BY time_buckets(INTERVAL '1 minute', INTERVAL '10 s', ts): the size, the hop and the time"},
	{syntaxErrorPattern, `\bsession(_window)?\s*\(`,
		"for sessions, write GROUP BY user_id, session_start(INTERVAL '30 minutes', ts)"},
	{syntaxErrorPattern, `\b(tumble|tumbling|window)\s*\(`,
		"for tumbling windows, write GROUP BY time_bucket(INTERVAL '1 minute', ts)"},
	{syntaxErrorPattern, `\bemit\s+(changes|final)\b`, "in place of EMIT, use --results changes or --results final"},
	{syntaxErrorPattern, `\bwatermark\s+for\b`,
		"a stream needs no CREATE TABLE: write FROM input, and set the watermark's delay with --late"},
	{syntaxErrorPattern, `\b(version|timestamp|system_version)\s+as\s+of\b`,
		"for an older snapshot, write FROM 'orders' AT (VERSION => 3) or AT (TIMESTAMP => '2026-12-01 07:00')"},
	{`(?i)at or near "at"`, `\b(delta|iceberg)_scan\s*\(`, "AT follows a table's path, as in FROM 'orders' AT (VERSION => 3)"},
	{syntaxErrorPattern, `\bdesc(ribe)?\s+(history|detail)\b`,
		"millrace describe TABLE shows the current version, and FROM 'TABLE/_delta_log/*.json' reads a Delta table's recent commits"},
	{syntaxErrorPattern, `\bfor\s+system_time\b`, "leave out FOR SYSTEM_TIME: a stream joins the current version of a table"},
	{syntaxErrorPattern, `\bproctime\s*\(`, "in place of PROCTIME(), use now(); a window needs a time in the records, such as kafka_time"},
	{`(?i)at or near "(anti|semi)"`, `\bleft\s+(anti|semi)\b`, "leave out LEFT: write ANTI JOIN or SEMI JOIN"},
	{syntaxErrorPattern, `\bgroup\s+by\b[^;]*\bwith\s+(rollup|cube)\b`, "write GROUP BY ROLLUP (a, b) or GROUP BY CUBE (a, b)"},
	{syntaxErrorPattern, `\blateral\s+view\b`, "in place of LATERAL VIEW explode(tags), write CROSS JOIN unnest(tags) AS t(tag)"},
	{syntaxErrorPattern, `\b(distribute|cluster|sort)\s+by\b`,
		"to sort, write ORDER BY; to divide the output by columns, use --partition-by"},
}

// compiledPatterns caches the regular expressions, which are compiled on first use. Compiling them all at startup would
// slow down every command.
var compiledPatterns sync.Map

func matchesPattern(pattern, text string) bool {
	compiled, known := compiledPatterns.Load(pattern)
	if !known {
		compiled = regexp.MustCompile(pattern)
		compiledPatterns.Store(pattern, compiled)
	}
	return compiled.(*regexp.Regexp).MatchString(text)
}

// dialectHint returns a hint if a query has failed because it uses another engine's SQL dialect. The hint shows
// how to write the query for Millrace. For other failures, it returns nil.
func dialectHint(f *pb.Failure, spec *pb.JobSpec) *pb.Note {
	message := f.GetMessage()
	if kind := connectorspec.KindForSource(spec.GetSource()); kind != nil && kind.HintForQueryError != nil {
		if advice := kind.HintForQueryError(message); advice != "" {
			return note.OtherDialect.New("advice", advice)
		}
	}

	for _, row := range dialectHints {
		usesDialect := func(s *pb.Stage) bool { return matchesPattern("(?i)"+row.query, s.GetSql()) }
		if matchesPattern(row.failure, message) && slices.ContainsFunc(jobspec.FlattenedStages(spec), usesDialect) {
			return note.OtherDialect.New("advice", row.hint)
		}
	}
	return nil
}
