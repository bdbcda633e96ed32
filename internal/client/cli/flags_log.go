package cli

import (
	"io"
	"log/slog"
	"os"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/grpclog"
	"gopkg.in/natefinch/lumberjack.v2"

	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/cluster/telemetry"
	"github.com/millrace/millrace/internal/storage/bucket/clients"
)

// logLevelFlagName is the name of the flag that sets the log level.
const logLevelFlagName = "log"

// The values of --log and --log-format.
var (
	logLevels  = []string{"debug", "info", "warn", "error"}
	logFormats = []string{"text", "json"}
)

// setLogLevel sets the log level from --log. Without that flag, it uses the command's default level.
func (a *app) setLogLevel(command string) error {
	if a.logLevelFlag != "" {
		return a.minLogLevel.UnmarshalText([]byte(a.logLevelFlag))
	}
	a.minLogLevel = defaultLogLevel(command)
	return nil
}

// defaultLogLevel returns the log level that a command uses if --log is not set.
func defaultLogLevel(command string) slog.Level {
	switch command {
	case coordinatorCommandName, workerCommandName, upKubernetesCommandName:
		return slog.LevelInfo
	}
	return slog.LevelWarn
}

// requestsJSONServiceLog reports whether cmd runs a coordinator, a worker or a pool with --log-format json. A log
// collector reads the output of such a process, so every line must be JSON.
func (a *app) requestsJSONServiceLog(cmd *cobra.Command) bool {
	for cmd.HasParent() && cmd.Parent().HasParent() {
		cmd = cmd.Parent()
	}
	if name := cmd.Name(); name != coordinatorCommandName && name != workerCommandName && name != upCommandName {
		return false
	}
	if a.resolvedSettings != nil {
		return a.logFormat == "json"
	}

	// An invalid flag or config file has prevented the settings from being loaded.
	return a.logFormat == "json" || os.Getenv(settings.EnvVarName("log-format")) == "json"
}

// routeLibraryLogs applies --log-format to the default loggers of the packages log and slog, and to gRPC's errors.
// These loggers keep their own default levels. It must be called before gRPC is used.
func (a *app) routeLibraryLogs() {
	handler := a.logHandlerWithLevel(slog.LevelInfo, a.stderr)
	slog.SetDefault(slog.New(handler))
	if os.Getenv("GRPC_GO_LOG_SEVERITY_LEVEL") == "" {
		grpclog.SetLoggerV2(grpclog.NewLoggerV2(io.Discard, io.Discard, slog.NewLogLogger(handler, slog.LevelError).Writer()))
	}
}

// newLogger returns a logger with the level of --log and the format of --log-format.
func (a *app) newLogger(to io.Writer) *slog.Logger { return slog.New(a.logHandler(to)) }

// newQueuedLogger returns the logger for a coordinator or a worker. The logger queues its lines, so the
// process keeps running even if standard error blocks. The caller must call flush before the process
// exits.
//
// newQueuedLogger also logs a warning for each unknown MILLRACE_ environment variable.
func (a *app) newQueuedLogger() (_ *slog.Logger, flush func()) {
	queue := telemetry.NewLogQueue(a.stderr, a.logHandler)
	logger := queue.Logger()
	clients.SetLogger(logger)
	for _, warning := range a.unknownEnvVarWarnings() {
		logger.Warn(warning)
	}
	return logger, queue.Close
}

// A log file is rotated and compressed when it reaches maxLogFileMegabytes. At most maxRotatedLogFiles rotated files
// are kept.
const (
	maxLogFileMegabytes = 64
	maxRotatedLogFiles  = 20
)

// teeLoggerToFile returns a logger that writes to the given logger and also appends to a file. The file always logs at
// level info, regardless of --log, so that it has the audit lines.
func (a *app) teeLoggerToFile(path string, logger *slog.Logger) (_ *slog.Logger, flush func()) {
	file := &lumberjack.Logger{Filename: path, MaxSize: maxLogFileMegabytes, MaxBackups: maxRotatedLogFiles, Compress: true}
	queue := telemetry.NewLogQueue(file, func(to io.Writer) slog.Handler { return a.logHandlerWithLevel(slog.LevelInfo, to) })
	return queue.TeeLogger(logger.Handler()), queue.Close
}

func (a *app) logHandler(to io.Writer) slog.Handler { return a.logHandlerWithLevel(a.minLogLevel, to) }

func (a *app) logHandlerWithLevel(level slog.Level, to io.Writer) slog.Handler {
	options := &slog.HandlerOptions{Level: level}
	if a.logFormat == "json" {
		return slog.NewJSONHandler(to, options)
	}
	return slog.NewTextHandler(to, options)
}
