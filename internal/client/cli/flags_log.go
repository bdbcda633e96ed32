package cli

import (
	"io"
	"log/slog"

	"gopkg.in/natefinch/lumberjack.v2"

	"github.com/millrace/millrace/internal/cluster/telemetry"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// logName is the name of the flag that sets the log level.
const logName = "log"

// The values of --log and --log-format.
var (
	logLevels  = []string{"debug", "info", "warn", "error"}
	logFormats = []string{"text", "json"}
)

// setLevel sets the log level from --log. Without that flag, it uses the command's default level.
func (a *app) setLevel(command string) error {
	if a.logLevel != "" {
		return a.level.UnmarshalText([]byte(a.logLevel))
	}
	a.level = defaultLevel(command)
	return nil
}

// defaultLevel returns the log level that a command uses if --log is not set.
func defaultLevel(command string) slog.Level {
	if command == coordinatorName || command == workerName {
		return slog.LevelInfo
	}
	return slog.LevelWarn
}

// logger returns a logger with the level of --log and the format of --log-format.
func (a *app) logger(to io.Writer) *slog.Logger { return slog.New(a.logHandler(to)) }

// processLogger returns the logger for a coordinator or a worker. The logger queues its lines, so the
// process keeps running even if standard error blocks. The caller must call flush before the process
// exits.
//
// processLogger also logs a warning for each unknown MILLRACE_ environment variable.
func (a *app) processLogger() (_ *slog.Logger, flush func()) {
	queue := telemetry.NewLogQueue(a.stderr, a.logHandler)
	logger := queue.Logger()
	bucket.SetLogger(logger)
	for _, warning := range a.unknownVariables() {
		logger.Warn(warning)
	}
	return logger, queue.Close
}

// A log file is rotated and compressed when it reaches logFileMegabytes. At most oldLogFiles rotated files are
// kept.
const logFileMegabytes, oldLogFiles = 64, 20

// alsoLogTo returns a logger that writes to the given logger and also appends to a file. The file always logs at
// level info, regardless of --log, so that it has the audit lines.
func (a *app) alsoLogTo(path string, logger *slog.Logger) (_ *slog.Logger, flush func()) {
	file := &lumberjack.Logger{Filename: path, MaxSize: logFileMegabytes, MaxBackups: oldLogFiles, Compress: true}
	queue := telemetry.NewLogQueue(file, func(to io.Writer) slog.Handler { return a.logHandlerAt(slog.LevelInfo, to) })
	return queue.TeeLogger(logger.Handler()), queue.Close
}

func (a *app) logHandler(to io.Writer) slog.Handler { return a.logHandlerAt(a.level, to) }

func (a *app) logHandlerAt(level slog.Level, to io.Writer) slog.Handler {
	options := &slog.HandlerOptions{Level: level}
	if a.logFormat == "json" {
		return slog.NewJSONHandler(to, options)
	}
	return slog.NewTextHandler(to, options)
}
