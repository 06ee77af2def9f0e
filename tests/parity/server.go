package parity

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

var (
	target          = flag.String("target", "taffrail", "server to compare with etcd: taffrail, or etcd itself to check that the scripts are deterministic")
	printTranscript = flag.Bool("transcript", false, "print the transcript of the reference for every script")
)

// Implementation is a server program under test.
type Implementation struct {
	Name   string
	Binary string
}

func (f Implementation) String() string { return f.Name }

// etcdImplementation is the reference, built by build.sh.
func etcdImplementation() Implementation {
	return Implementation{Name: "etcd", Binary: filepath.Join(etcdDirectory, "etcd")}
}

// targetImplementation is the server that the flag -target selects.
func targetImplementation() Implementation {
	if *target == "etcd" {
		return etcdImplementation()
	}
	binary := os.Getenv("TAFFRAIL_BIN")
	if binary == "" {
		binary = "../../target/release/taffrail"
	}
	return Implementation{Name: "taffrail", Binary: binary}
}

// Options change the configuration of the servers for one script.
type Options struct {
	// Flags are added to the command line of both servers. METRICS_PORT is replaced by Server.MetricsPort.
	Flags []string
	// Environment is added to the environment.
	Environment []string
	// ConfigFile moves all flags from the command line to a configuration file.
	ConfigFile bool
	// Timeout extends scriptTimeout.
	Timeout time.Duration
	// TLS makes the server require client certificates, signed by a certificate authority of its own.
	TLS bool
}

// startTimeout bounds the time until a server or a cluster is healthy.
const startTimeout = 20 * time.Second

// Server is one member: a process with its data directory.
type Server struct {
	Implementation Implementation
	Name           string
	Dir            string
	ClientPort     string
	PeerPort       string
	MetricsPort    string
	CA             *authority

	// initialCluster is the value of --initial-cluster.
	initialCluster string

	options Options
	log     *os.File
	process *exec.Cmd
	exited  chan struct{}
}

// newServer prepares a member with its own directory and ports.
func newServer(implementation Implementation, name, dir string, options Options) (*Server, error) {
	ports, err := freePorts(3)
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	server := &Server{Implementation: implementation, Name: name, Dir: dir, options: options,
		ClientPort: ports[0], PeerPort: ports[1], MetricsPort: ports[2]}
	if options.TLS {
		if server.CA, err = newAuthority(filepath.Join(dir, "pki")); err != nil {
			return nil, err
		}
	}
	server.log, err = os.Create(filepath.Join(dir, "log"))
	return server, err
}

// Start starts the process and waits until it is healthy. After Kill or Stop, it starts again on the same directory.
func (s *Server) Start(ctx context.Context) error {
	if err := s.launch(); err != nil {
		return err
	}
	return s.awaitHealth(ctx)
}

// launch starts the process without waiting.
func (s *Server) launch() error {
	arguments := s.arguments()
	if s.options.ConfigFile {
		var err error
		if arguments, err = s.configFile(arguments); err != nil {
			return err
		}
	}
	s.process = exec.Command(s.Implementation.Binary, arguments...)
	s.process.Env = append(os.Environ(), s.options.Environment...)
	s.process.Stdout, s.process.Stderr = s.log, s.log
	s.process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := s.process.Start(); err != nil {
		return fmt.Errorf("start %s: %w", s.Implementation.Binary, err)
	}
	exited := make(chan struct{})
	s.exited = exited
	go func(process *exec.Cmd) { _ = process.Wait(); close(exited) }(s.process)
	return nil
}

// arguments returns etcd's command line, which Taffrail accepts too.
func (s *Server) arguments() []string {
	arguments := []string{
		"--name", s.Name,
		"--data-dir", filepath.Join(s.Dir, "data"),
		"--listen-client-urls", s.URL(),
		"--advertise-client-urls", s.URL(),
		"--listen-peer-urls", s.peerURL(),
		"--initial-advertise-peer-urls", s.peerURL(),
		"--initial-cluster", s.initialCluster,
		// Durability is not compared here, and syncing would slow down the tests.
		"--unsafe-no-fsync",
	}
	if s.Implementation.Name == "taffrail" && *backend != "" {
		arguments = append(arguments, "--backend", *backend)
	}
	if s.CA != nil {
		arguments = append(arguments, s.CA.serverFlags()...)
	}
	for _, flag := range s.options.Flags {
		arguments = append(arguments, strings.ReplaceAll(flag, "METRICS_PORT", s.MetricsPort))
	}
	return arguments
}

// configFile writes the flags to a YAML file and returns the command line that refers to it.
func (s *Server) configFile(arguments []string) ([]string, error) {
	var text strings.Builder
	for i := 0; i < len(arguments); i++ {
		name, value := strings.TrimPrefix(arguments[i], "--"), "true"
		if i+1 < len(arguments) && !strings.HasPrefix(arguments[i+1], "--") {
			i, value = i+1, arguments[i+1]
		}
		fmt.Fprintf(&text, "%s: %s\n", name, value)
	}
	path := filepath.Join(s.Dir, "config.yaml")
	return []string{"--config-file", path}, os.WriteFile(path, []byte(text.String()), 0o600)
}

func (s *Server) peerURL() string { return "http://127.0.0.1:" + s.PeerPort }

// URL returns the client URL.
func (s *Server) URL() string {
	scheme := "http"
	if s.CA != nil {
		scheme = "https"
	}
	return scheme + "://" + s.Address()
}

// Address returns host:port of the client listener.
func (s *Server) Address() string { return "127.0.0.1:" + s.ClientPort }

// TLS returns the configuration of a client that the server trusts, or nil without TLS.
func (s *Server) TLS() *tls.Config {
	if s.CA == nil {
		return nil
	}
	return s.CA.clientConfig()
}

// httpClient returns a client for unrecorded requests. It opens a new connection for each, because servers are restarted.
func (s *Server) httpClient() *http.Client {
	return &http.Client{Transport: &http.Transport{TLSClientConfig: s.TLS(), DisableKeepAlives: true}, Timeout: 2 * time.Second}
}

// awaitHealth waits until the server is healthy, apart from alarms.
func (s *Server) awaitHealth(ctx context.Context) error {
	client := s.httpClient()
	deadline := time.After(startTimeout)
	for {
		if response, err := client.Get(s.URL() + "/health?exclude=NOSPACE&exclude=CORRUPT"); err == nil {
			response.Body.Close()
			if response.StatusCode == http.StatusOK {
				return nil
			}
		}
		select {
		case <-s.exited:
			return fmt.Errorf("%s exited before it was healthy\n%s", s.Implementation, s.LogTail())
		case <-deadline:
			return fmt.Errorf("%s is not healthy in time\n%s", s.Implementation, s.LogTail())
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// Kill ends the process with SIGKILL.
func (s *Server) Kill() { s.end(syscall.SIGKILL) }

// Stop ends the process with SIGTERM and waits for its exit.
func (s *Server) Stop() { s.end(syscall.SIGTERM) }

func (s *Server) end(signal syscall.Signal) {
	if s.exited == nil {
		return
	}
	_ = s.process.Process.Signal(signal)
	select {
	case <-s.exited:
	case <-time.After(15 * time.Second):
		_ = s.process.Process.Kill()
		<-s.exited
	}
}

// awaitExit waits until the process exits by itself and returns whether it did.
func (s *Server) awaitExit() bool {
	select {
	case <-s.exited:
		return true
	case <-time.After(startTimeout):
		return false
	}
}

// LogTail returns the last lines of the log.
func (s *Server) LogTail() string {
	text, err := os.ReadFile(s.log.Name())
	if err != nil {
		return err.Error()
	}
	lines := bytes.Split(bytes.TrimSpace(text), []byte("\n"))
	return string(bytes.Join(lines[max(0, len(lines)-20):], []byte("\n")))
}

// reservedPorts prevents that two parallel scripts choose the same port before their servers listen.
var reservedPorts sync.Map

// The ports of servers are below the range that Linux uses for outgoing connections: such a connection could take the
// port of a server that is being restarted.
const (
	firstPort = 12000
	lastPort  = 32000
)

func freePorts(count int) ([]string, error) {
	var ports []string
	for range 1000 {
		port := strconv.Itoa(firstPort + rand.IntN(lastPort-firstPort))
		listener, err := net.Listen("tcp", "127.0.0.1:"+port)
		if err != nil {
			continue
		}
		listener.Close()
		if _, reserved := reservedPorts.LoadOrStore(port, true); !reserved {
			ports = append(ports, port)
		}
		if len(ports) == count {
			return ports, nil
		}
	}
	return nil, errors.New("no free ports")
}

// etcdDirectory contains etcd and etcdctl. TestMain sets it.
var etcdDirectory string

// buildEtcd runs build.sh, which does nothing if the binaries exist. The variable PARITY_ETCD names the directory of
// another release instead.
func buildEtcd() error {
	if etcdDirectory = os.Getenv("PARITY_ETCD"); etcdDirectory != "" {
		return nil
	}
	command := exec.Command("./build.sh")
	command.Stderr = os.Stderr
	output, err := command.Output()
	etcdDirectory = strings.TrimSpace(string(output))
	return err
}

// gatewayStatus has the fields of a StatusResponse that the harness uses.
type gatewayStatus struct {
	Header struct {
		MemberID string `json:"member_id"`
		Revision string
	}
	IsLearner               bool
	Leader                  string
	Version, StorageVersion string
}

func (s *Server) status(ctx context.Context) (status gatewayStatus, err error) {
	err = s.gateway(ctx, "/v3/maintenance/status", &status)
	return status, err
}

// voters counts the voting members that have started: only those have published their client URLs.
func (s *Server) voters(ctx context.Context) (int, error) {
	var list struct {
		Members []struct {
			IsLearner  bool
			ClientURLs []string
		}
	}
	err := s.gateway(ctx, "/v3/cluster/member/list", &list)
	count := 0
	for _, member := range list.Members {
		if !member.IsLearner && len(member.ClientURLs) > 0 {
			count++
		}
	}
	return count, err
}

// gateway sends an empty request through the JSON gateway, without recording it.
func (s *Server) gateway(ctx context.Context, path string, result any) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, s.URL()+path, strings.NewReader("{}"))
	if err != nil {
		return err
	}
	response, err := s.httpClient().Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", path, response.Status)
	}
	return json.NewDecoder(response.Body).Decode(result)
}
