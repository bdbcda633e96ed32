package cli

// helpTopic is a page of `millrace help`. It describes a group of flags that only some jobs need.
type helpTopic struct {
	name, short, text string
	groups            []flagGroup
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
		{"Call a function", []string{"python-arg", "threads", "state-by", "state-ttl", "python-interpreter", "function"}},
	}},
	{"scripts", "repeated runs, and files with events and bad records", scriptsHelp, []flagGroup{
		{"Repeat a run", []string{ifChangedFlag, "temporary-key", "keep", "store", "name"}},
		{"Save details", []string{deadLettersFlag, eventsFlag}},
	}},
	{"streams", "growing files, Kafka topics and time windows", streamsHelp, []flagGroup{
		{"Follow a stream", []string{"since", "until", "results", "late", "keep-late", "latency", "idle", "on-gap"}},
	}},
	{"tuning", "batch sizes, memory, cores and GPUs", tuningHelp, []flagGroup{
		{"Tune batches", []string{"batch", "partitions", "speculate", "start-after"}},
		{"Tune resources", []string{"slots", "max-memory", "cpus", "gpus", "gpu-devices", "exchange-port"}},
	}},
	{"hadoop", "the mappers and reducers of Hadoop Streaming", hadoopHelp, []flagGroup{
		{"Run Hadoop Streaming's programs", []string{"mapper", "reducer"}},
	}},
}

const filesHelp = `Files are read in the order given, and a pattern's matches in name order. Their
format and compression are detected. All relative paths start at the working
directory. An argument that names an existing file is never taken for a query.

In a query, plain text has one column, line. You can also select filename. A
.log or .txt file is plain text: if it holds JSON or CSV, add --format.

A zip or tar file works as a folder: name a.zip, or some of its members, as in
'a.zip/**/*.csv'. A README or LICENSE beside the data is skipped.

Input and output can be in a bucket (s3://, gs://, az://), and input also on the
web (https://). Credentials come from where the cloud's own tools take them,
such as AWS_PROFILE. For MinIO or R2, also set AWS_ENDPOINT_URL.

Appending adds new columns to a Delta or Iceberg table that Millrace created,
but changes no type, so declare doubtful ones with --types in the first run.
PostgreSQL's numeric without a precision is read as text: CAST it to compute.

  # Join the input with a file that has another delimiter
  millrace run 'logs/*.csv' --table users=users.csv \
    --table-option users.csv-delimiter=';' \
    --sql 'SELECT * FROM input JOIN users USING (user_id)'`

const csvHelp = `The dialect of CSV is detected, and millrace describe shows it. These flags
correct a wrong guess. CSV without a header has the columns column0, column1 and
so on.

  # Read a file from a German spreadsheet
  millrace run 'FROM input' sales.csv --csv-delimiter ';' --csv-decimal , \
    --csv-date-format %d.%m.%Y`

const stepsHelp = `In --command, quotes work as in a shell, but pipes and variables need --shell.
{} stands for the file's path, for a line with --each-line, or for a value after
:::. As in GNU parallel, there are {.}, {/}, {//}, {/.} and {#}. {1} and {name}
select a list or a column; {{}} is a literal {}. {out} is a file that the
program writes.

The function of --python gets each record as a dict (a str for plain text). It
returns a record or None, or yields several records. It can be async, or a class
that is made once per process.

Repeat --sql, --command, --python or --function for a chain, in which each step
reads the output of the one before it. A flag such as --shell, -j or --retries
then belongs to the step that it follows. Before the first step, it holds for
each.

With --ssh, other machines run the batches. They need only an ssh login and the
programs that the job calls. Millrace sends itself, your scripts and the input,
and the result arrives here.

  # Run a program for each combination, and label its output
  millrace run --tag --command './simulate {1} {2}' ::: 1 2 3 ::: small large

  # Query the outputs: --tag names the lists' columns "1" and "2", in quotes
  millrace run --tag --command './simulate {1} {2}' ::: 1 2 3 ::: small large \
    --sql 'SELECT "2" AS size, avg(score) FROM input GROUP BY size'

  # Count the lines that a program selects
  millrace run --command 'grep GET' --ok-exit 0,1 \
    --sql 'SELECT count(*) FROM input' 'logs/*.log'`

const scriptsHelp = `Every run is remembered: millrace list shows it, and millrace retry continues it
after a failure or an interruption. In a script, --key makes the same command
safe to repeat.

With --incremental, a run reads only what is new, and adds to the output. A
bookmark in your state folder says what is done. A file, a folder, a table or a
topic names its bookmark; any other output needs --key.

  # Run a job file; even after a crash, the same command continues it
  millrace run job.yaml --key report-2026-05`

const streamsHelp = `With --follow, the job is a stream over growing files or a pipe such as tail -f.
The input kafka://host:9092/topic is a stream too, unless you add --until now or
--incremental. Its query can also select kafka_key, kafka_headers and
kafka_time.

For windows, group by time_bucket(size, ts), time_buckets(size, hop, ts) or
session_start(gap, ts). DISTINCT ON (id) drops duplicates. Programs and
functions use as many slots as they need. No checkpoint has their variables, so
keep totals in a query. If a query follows a function, declare the function's
result, as in --python f.py:parse --columns 'ts TIMESTAMP, status INT' --sql ….

  # Count requests per minute in a growing log
  millrace run access.csv --follow --sql "SELECT count(*) AS n,
    time_bucket(INTERVAL '1 minute', ts) AS minute FROM input GROUP BY minute"

  # Call a function for each message of a topic, and write to another topic
  millrace run --python clean.py:parse kafka://kafka:9092/raw \
    -o kafka://kafka:9092/clean`

const tuningHelp = `Millrace cuts the input into batches, and runs each in a slot. A machine has one
slot for each core. The sizes are chosen automatically, so most jobs need no
more than -j.

  # Search standard input in parts of 16 MB; grep exits with 1 without a match
  cat big.log | millrace run --command 'grep ERROR' --ok-exit 0,1 --batch 16MB -

  # Give 100 small files to each invocation of a program
  millrace run --command 'wc -l' --batch 100files 'logs/*.log'

  # In a stream, run it for 500 records, or 5 s after the first
  millrace run --follow --command 'wc -l' --batch 500,5s app.log`

const hadoopHelp = `The mapper reads the input, and writes lines of key, tab and value. Millrace
sorts these lines by key. All lines of one key go to the same invocation of the
reducer.

  # Count words
  millrace run --mapper "tr -s ' ' '\n'" --reducer 'uniq -c' 'books/*.txt'`
