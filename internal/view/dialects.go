package view

import (
	"regexp"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/jobspec"
)

// unknownSyntax matches DuckDB's errors for the stream syntax of other engines.
const unknownSyntax = `syntax error at or near|Function with name (tumble|hop|session|window|proctime)\w* does not exist`

// dialectHints translates the habits of Flink, Spark and ksqlDB. The first row that matches both the error
// and a query applies.
var dialectHints = []struct{ failure, query, hint string }{
	{unknownSyntax, `\b(hop|hopping)\s*\(|\bwindow\s*\([^,()]+,[^,()]+,`,
		"for hopping windows, write GROUP BY time_buckets(INTERVAL '1 minute', INTERVAL '10 s', ts): the size, the hop and the time"},
	{unknownSyntax, `\bsession(_window)?\s*\(`,
		"for sessions, write GROUP BY user_id, session_start(INTERVAL '30 minutes', ts)"},
	{unknownSyntax, `\b(tumble|tumbling|window)\s*\(`,
		"for tumbling windows, write GROUP BY time_bucket(INTERVAL '1 minute', ts)"},
	{unknownSyntax, `\bemit\s+(changes|final)\b`, "in place of EMIT, use --results changes or --results final"},
	{unknownSyntax, `\bwatermark\s+for\b`, "a stream needs no CREATE TABLE: write FROM input, and set the watermark's delay with --late"},
	{unknownSyntax, `\bfor\s+system_time\b`, "leave out FOR SYSTEM_TIME: a stream joins the current version of a table"},
	{unknownSyntax, `\bproctime\s*\(`, "in place of PROCTIME(), use now(); a window needs a time in the records, such as kafka_time"},
	{`(?i)at or near "(anti|semi)"`, `\bleft\s+(anti|semi)\b`, "leave out LEFT: write ANTI JOIN or SEMI JOIN"},
	{unknownSyntax, `\bgroup\s+by\b[^;]*\bwith\s+(rollup|cube)\b`, "write GROUP BY ROLLUP (a, b) or GROUP BY CUBE (a, b)"},
	{unknownSyntax, `\blateral\s+view\b`, "in place of LATERAL VIEW explode(tags), write CROSS JOIN unnest(tags) AS t(tag)"},
	{unknownSyntax, `\b(distribute|cluster|sort)\s+by\b`, "to sort, write ORDER BY; to divide the output by columns, use --partition-by"},
	{`a window function.*a stream never ends`, `\brow_number\s*\(`,
		"for the first row of each key, write SELECT DISTINCT ON (id) * FROM input; for the latest value, GROUP BY id with arg_max(value, ts)"},
	{`a window function.*a stream never ends`, `\blag\s*\(`,
		"to compare a record with earlier ones, use a Python class that remembers them, with -j 1"},
	{`first rows.*a stream never ends`, `\blimit\b`, "to see the first rows, leave out LIMIT and add | head"},
}

// missingEnvelope matches the error for a column that other engines fill from a Kafka message.
const missingEnvelope = `(?i)column "(_|row|kafka_)?(key|headers?|time|timestamp|topic|partition|offset)" not found`

// dialectHint shows how to write a failed query that is in another engine's SQL. It returns "" for
// other failures. The patterns are compiled here, so that they don't slow down each command's start.
func dialectHint(message string, spec *pb.JobSpec) string {
	matches := func(pattern, text string) bool { return regexp.MustCompile(pattern).MatchString(text) }
	if spec.GetSource().GetKafka() != nil && matches(missingEnvelope, message) {
		return "the first stage has the columns kafka_key, kafka_headers, kafka_time, kafka_topic, kafka_partition and kafka_offset"
	}
	for _, stage := range jobspec.Stages(spec) {
		for _, row := range dialectHints {
			if matches(row.failure, message) && matches("(?i)"+row.query, stage.GetSql()) {
				return row.hint
			}
		}
	}
	return ""
}
