package cli

// helpTopic is a page of `millrace help`. It describes a group of flags that only some jobs need.
type helpTopic struct {
	name, summary, text string
	flagGroups          []flagGroup
}

// helpTopics lists the help topics, in the order in which users typically need them.
var helpTopics = []helpTopic{
	{"files", "buckets, encodings, compression and output folders", filesHelp, []flagGroup{
		{"Read files", []string{"all-text", "union-by-name", "encoding", "input-compression", "hive-partitioning", "hidden", "time-zone",
			"record-start", "max-record", "table-option"}},
		{"Write files", []string{"overwrite-partitions", "single", "compression", "row-group-size"}},
	}},
	{"csv", "CSV dialects: delimiters, headers, numbers and dates", csvHelp, []flagGroup{
		{"Set the CSV dialect", []string{"csv-delimiter", "csv-header", "csv-skip", "csv-quote", "csv-escape", "csv-comment",
			"csv-null", "csv-null-padding", "csv-decimal", "csv-thousands", "csv-date-format", "csv-strict"}},
	}},
	{"steps", "placeholders, chains, and more about programs and functions", stepsHelp, []flagGroup{
		{"Run a program", []string{"tag", "unordered", "keep-order", "colsep", "batch-format", "command-format", "command-output", "columns", "warm", "upload-file"}},
		{"Call a function", []string{"python-arg", "threads", "state-by", "state-ttl", "requirements", "python-interpreter", "function"}},
	}},
	{"scripts", "repeating a run, and saving events and bad records to files", scriptsHelp, []flagGroup{
		{"Repeat a run", []string{ifChangedFlag, "temporary-key", "keep", "store", "name"}},
		{"Save details", []string{deadLettersFlag, eventsFlag}},
	}},
	{"streams", "growing files, Kafka topics and time windows", streamsHelp, []flagGroup{
		{"Follow a stream", []string{"since", "until", "results", "late", "keep-late", "idle", "on-gap"}},
	}},
	{"tuning", "batch sizes, memory, cores and GPUs", tuningHelp, []flagGroup{
		{"Tune batches", []string{"partitions", "speculate", "start-after"}},
		{"Tune resources", []string{"slots", "max-memory", "cpus", "memory", "gpus", "gpu-devices", "exchange-port"}},
	}},
	{"hadoop", "the mappers and reducers of Hadoop Streaming", hadoopHelp, []flagGroup{
		{"Run Hadoop Streaming's programs", []string{"mapper", "reducer"}},
	}},
}

const filesHelp = `Files are read in the order given, and the files that match a pattern are sorted
by name. Format and compression are detected automatically. Relative paths are
resolved against the working directory. An argument that names an existing file
is never interpreted as a query.

In a query, plain text has a single column named "line", and you can also select
the "filename" column. A .log or .txt file is read as plain text, so if it
contains JSON or CSV, add --format.

A zip or tar file is read like a folder. Specify the whole archive (a.zip), or
some of its members, as in 'a.zip/**/*.csv'. A README or LICENSE beside the data
is skipped.

Input and output can be in a bucket (s3://, gs://, az://), and input can also be
a web URL (https://). Millrace finds credentials in the same places as the cloud
provider's own tools, such as AWS_PROFILE. For MinIO or R2, also set
AWS_ENDPOINT_URL.

When you append to a Delta or Iceberg table that Millrace created, new columns
are added, but existing columns keep their types. If a type might be detected
wrongly, declare it with --types in the first run. A PostgreSQL NUMERIC column
that has no precision is read as text, so CAST it before doing arithmetic.

  # Join the input with a file that has another delimiter
  millrace run 'logs/*.csv' --table users=users.csv \
    --table-option users.csv-delimiter=';' \
    --sql 'SELECT * FROM input JOIN users USING (user_id)'`

const csvHelp = `Millrace detects the CSV dialect automatically, and millrace describe shows the
result. If the detection is wrong, override it with these flags. CSV without a
header has the columns column0, column1 and so on.

  # Say that 01/02/2026 is in January, and that N/A is a missing value
  millrace run 'SELECT max(day), sum(price) FROM input' sales.csv \
    --csv-date-format %m/%d/%Y --csv-null N/A`

const stepsHelp = `In --command, quotes work as in a shell, but pipes and variables need --shell.
{} stands for the file's path, for a line with --each-line, or for a value after
:::. The placeholders {.}, {/}, {//}, {/.} and {#} work as in GNU parallel. Use
{1} or {name} for the value from a particular ::: list or column, and {{}} for a
literal {}. {out} stands for the path of the file that the program should write.

A --python function receives each record as a dict (a str for plain text). It
returns a record or None, or yields several records. The function can be async.
You can also name a class, which is instantiated once per process.

Repeat --sql, --command, --python or --function to build a chain, in which each
step reads the output of the one before it. A flag such as --shell, -j or
--retries then applies to the step that it follows. If you put the flag before
the first step, it applies to every step.

With --ssh, other machines run the batches. They need only an ssh login and the
programs that the job calls. Millrace copies its own binary, your scripts and
the input to those machines, and returns the result to this one.

  # Run a program for each combination, and label its output
  millrace run --tag --command './simulate {1} {2}' ::: 1 2 3 ::: small large

  # Query the outputs; --tag adds the list values as the columns "1" and "2"
  millrace run --tag --command './simulate {1} {2}' ::: 1 2 3 ::: small large \
    --sql 'SELECT "2" AS size, avg(score) FROM input GROUP BY size'

  # Count the lines that a program selects
  millrace run --command 'grep GET' --ok-exit 0,1 \
    --sql 'SELECT count(*) FROM input' 'logs/*.log'`

const scriptsHelp = `Millrace records every run: millrace list shows your runs, and millrace retry
continues one after a failure or an interruption. In a script, --key makes the
same command safe to repeat.

With --incremental, a run reads only new input and appends to the output.
Millrace tracks the processed input in a bookmark, which is saved in your local
state directory. If the output is a file, folder, table or topic, its location
identifies the bookmark. For any other output, name the bookmark with --key.

  # Run a job file; even after a crash, the same command continues it
  millrace run job.yaml --key report-2026-05`

const streamsHelp = `With --follow, the job is a stream over growing files or a pipe such as tail -f.
The input kafka://host:9092/topic is a stream too, unless you add --until now or
--incremental. A query over a topic can also select kafka_key, kafka_headers and
kafka_time.

For windows, group by time_bucket(size, ts), time_buckets(size, hop, ts) or
session_start(gap, ts). DISTINCT ON (id) drops duplicates. Programs and
functions use as many slots as they need. Their variables are not saved in
checkpoints, so compute running totals in a query instead. If a query follows a
function, declare the function's output columns, as in --python f.py:parse
--columns 'ts TIMESTAMP, status INT' --sql ….

  # Count requests per minute in a growing log
  millrace run access.csv --follow --sql "SELECT count(*) AS n,
    time_bucket(INTERVAL '1 minute', ts) AS minute FROM input GROUP BY minute"

  # Call a function for each message of a topic, and write to another topic
  millrace run --python clean.py:parse kafka://kafka:9092/raw \
    -o kafka://kafka:9092/clean`

const tuningHelp = `Millrace splits the input into batches and runs them in parallel, one per slot.
By default, a machine has one slot for each core. Batch sizes are chosen
automatically, so -j is the only tuning flag that most jobs need.

  # Search standard input in 16 MB batches; grep exits with 1 if nothing matches
  cat big.log | millrace run --command 'grep ERROR' --ok-exit 0,1 --batch 16MB -

  # Give 100 small files to each invocation of a program
  millrace run --command 'wc -l' --batch 100files 'logs/*.log'

  # Run two batches of 100 lines each second
  millrace run --command 'wc -l' --batch 100 --delay 500ms app.log

  # In a stream, close a batch at 500 records, or 5 s after its first record
  millrace run --follow --command 'wc -l' --batch 500 --delay 5s app.log`

const hadoopHelp = `The mapper reads the input, and writes lines that contain a key and a value,
separated by a tab. Millrace sorts these lines by key. All lines of one key go
to the same invocation of the reducer.

  # Count words
  millrace run --mapper "tr -s ' ' '\n'" --reducer 'uniq -c' 'books/*.txt'`
