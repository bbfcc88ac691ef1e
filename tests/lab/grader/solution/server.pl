# One node of a solution of the exercise, correct unless the settings.pl next to it switches faults on.
# It is one event loop, and uses only the modules of Debian's perl-base, which has no JSON and no fine clock.
use strict;
use warnings;
use IO::Select;
use IO::Socket::INET;
use POSIX ();

my %settings = %{ do(__FILE__ =~ s/server\.pl$/settings.pl/r) or die "cannot read settings.pl: $@$!" };
my %faults = %{ $settings{FAULTS} };
my $is_leader = $ENV{ROLE} eq 'leader';
my $port = $ENV{ $settings{PORT_VARIABLE} } // $settings{PORT};
my $quorum = $ENV{ $settings{QUORUM_VARIABLE} } // 1;
my ($min_delay, $max_delay) = map { seconds($ENV{$_} // 0) } @{ $settings{DELAY_VARIABLES} };
my @followers = map { s{^http://}{}r } ($ENV{ $settings{FOLLOWERS_VARIABLE} } // $settings{FOLLOWERS}) =~ m{[\w:/.-]+}g;
@followers = map { /:/ ? $_ : "$_:" . ($ENV{FOLLOWER_PORT} // $port) } @followers;

my $SEND_TIMEOUT = 4;
my $RECONNECT_FOR = 1;
my $TICKS = POSIX::sysconf(POSIX::_SC_CLK_TCK());

my (%updates, %revoked, %connections, @timers);
my $last_version = 0;

sub seconds {
    my ($text) = @_;
    die "not an integer: $text\n" if $settings{INTEGER_DELAYS} && $text !~ /^\d+$/;
    return $text / $settings{UNITS_PER_SECOND};
}

# Seconds since the machine started, so versions survive a restart of the leader.
sub now { (POSIX::times())[0] / $TICKS }

sub after { push @timers, [now() + $_[0], $_[1]] }

# Keys and values stay JSON text throughout.
sub field {
    my ($body, $name) = @_;
    return $body =~ /"$name"\s*:\s*("(?:[^"\\]++|\\.)*+"|[\w.+-]+)/ ? $1 : undef;
}

sub store {
    my ($key, $value, $version) = @_;
    my $history = $updates{$key} //= [];
    push @$history, [$version, $value] unless grep { $_->[0] == $version } @$history;
    if ($ENV{DATA_DIR} && open my $log, '>>', "$ENV{DATA_DIR}/" . (POSIX::uname())[1] . "-$port.log") {
        print $log "$version $key $value\n";
    }
}

sub value_of {
    my @history = grep { !$revoked{ $_->[0] } } @{ $updates{ $_[0] } // [] };
    @history = sort { $a->[0] <=> $b->[0] } @history if $is_leader || !$faults{'old value wins'};
    return @history ? $history[-1][1] : undef;
}

sub watch {
    my ($socket, %state) = @_;
    $socket->blocking(0);
    return $connections{$socket} = { socket => $socket, input => '', output => '', %state };
}

sub drop {
    my ($connection) = @_;
    delete $connections{ $connection->{socket} } or return;
    close $connection->{socket};
    $connection->{on_close}->($connection->{input}) if $connection->{on_close};
}

sub respond {
    my ($client, $status, $body) = @_;
    $client->{output} = "HTTP/1.1 $status " . ($status == 200 ? 'OK' : 'Error') . "\r\nConnection: close\r\n"
        . "Content-Type: application/json\r\nContent-Length: " . length($body) . "\r\n\r\n$body";
}

# Retries until the follower confirms. $report hears of every confirmation, and of failures after $deadline.
sub deliver {
    my ($follower, $body, $deadline, $report) = @_;
    my $finish = sub {
        return $report->(1) if $_[0] =~ /^HTTP\S+ 200/;
        $report->(0) if now() >= $deadline;
        after(0.5, sub { deliver($follower, $body, $deadline, $report) });
    };
    my $socket = IO::Socket::INET->new(PeerAddr => $follower, Blocking => 0) or return $finish->('');
    my $request = "POST /replicate HTTP/1.1\r\nHost: node\r\nContent-Length: " . length($body) . "\r\n\r\n$body";
    my $connection = watch($socket, output => $request, on_close => $finish);
    after($SEND_TIMEOUT, sub { drop($connection) });
}

sub quorum_missed {
    my ($client, $acks) = @_;
    my $form = $faults{'failure only in the body'} or return respond($client, 503, '{"error":"quorum not reached"}');
    my %bodies = (
        'success false' => qq({"success":false,"acks":$acks}),
        'partial failure' => qq({"status":"partial_failure","acks":$acks}),
        'prose' => qq({"message":"Only $acks of $quorum followers confirmed"}),
    );
    respond($client, 200, $bodies{$form});
}

sub write_at_leader {
    my ($client, $key, $value) = @_;
    my $clock = int(now() * 1e6);
    my $version = $last_version = $clock > $last_version ? $clock : $last_version + 1;
    my $needed = $faults{'leader counted'} ? $quorum - 1 : $quorum;
    my (%outcomes, $responded);
    my $decide = sub {
        my $acks = grep { $_ } values %outcomes;
        return if $responded || ($acks < $needed && keys %outcomes < @followers);
        $responded = 1;
        if ($acks >= $needed) {
            store($key, $value, $version);
            return respond($client, 200, qq({"success":true,"acks":$acks}));
        }
        deliver($_, qq({"revoked":$version}), 0, sub { }) for @followers;
        quorum_missed($client, $acks);
    };
    for my $follower (@followers) {
        after($min_delay + rand() * ($max_delay - $min_delay), sub {
            return if $responded && $faults{'lost sends'};
            my $report = sub { $outcomes{$follower} = $_[0]; $decide->() };
            deliver($follower, qq({"version":$version,"key":$key,"value":$value}), now() + $RECONNECT_FOR, $report);
        });
    }
    $decide->();
}

sub handle {
    my ($client, $method, $path, $body) = @_;
    my ($key, $value, $version, $revoked) = map { field($body, $_) } qw(key value version revoked);
    if ($method eq 'POST' && $path eq '/set') {
        return respond($client, 403, '{"error":"only the leader accepts writes"}') unless $is_leader;
        return respond($client, 400, '{"error":"required: key, value"}') unless defined $key && defined $value;
        return write_at_leader($client, $key, $value);
    }
    if ($method eq 'POST' && $path eq '/replicate' && !$is_leader) {
        if    (defined $revoked)                                   { $revoked{$revoked} = 1 }
        elsif (defined $key && defined $value && defined $version) { store($key, $value, $version) }
        else { return respond($client, 400, '{"error":"required: key, value, version"}') }
        return respond($client, 200, '{"success":true}');
    }
    if ($method eq 'GET' && index($path, '/get/') == 0) {
        $key = '"' . (substr($path, 5) =~ s/%([0-9a-f]{2})/chr hex $1/geir =~ s/(["\\])/\\$1/gr) . '"';
        $value = value_of($key) // return respond($client, 404, '{"error":"key not found"}');
        return respond($client, 200, qq({"key":$key,"value":$value}));
    }
    if ($method eq 'GET' && $path eq '/dump') {
        my @pairs = map { "$_:" . value_of($_) } grep { defined value_of($_) } sort keys %updates;
        return respond($client, 200, '{' . join(',', @pairs) . '}');
    }
    respond($client, 404, '{"error":"no such route"}');
}

sub receive {
    my ($connection) = @_;
    my $count = sysread $connection->{socket}, $connection->{input}, 65536, length $connection->{input};
    return if !defined $count && $!{EAGAIN};
    return drop($connection) unless $count;
    return if $connection->{on_close} || $connection->{handled};
    my ($head, $body) = $connection->{input} =~ /\A(.*?)\r\n\r\n(.*)\z/s or return;
    return if $head =~ /^content-length:\s*(\d+)/im && length $body < $1;
    my ($method, $path) = $head =~ /\A(\S+) ([^\s?]+)/ or return drop($connection);
    $connection->{handled} = 1;
    handle($connection, $method, $path, $body);
}

sub transmit {
    my ($connection) = @_;
    my $count = syswrite $connection->{socket}, $connection->{output};
    return $!{EAGAIN} || drop($connection) unless defined $count;
    substr($connection->{output}, 0, $count) = '';
    drop($connection) if $connection->{handled} && $connection->{output} eq '';
}

$SIG{PIPE} = 'IGNORE';
$SIG{TERM} = sub { exit };
my $listener = IO::Socket::INET->new(
    LocalAddr => $ENV{BIND} // '0.0.0.0', LocalPort => $port, Listen => 4096, ReuseAddr => 1, Blocking => 0,
) or die "cannot listen on port $port: $@\n";

while (1) {
    @timers = sort { $a->[0] <=> $b->[0] } @timers;
    my $timeout = @timers ? $timers[0][0] - now() : 1;
    my $readers = IO::Select->new($listener, map { $_->{socket} } values %connections);
    my $writers = IO::Select->new(map { $_->{socket} } grep { length $_->{output} } values %connections);
    my ($readable, $writable) = IO::Select->select($readers, $writers, undef, $timeout > 0 ? $timeout : 0);
    for my $socket (@{ $writable // [] }) {
        transmit($connections{$socket}) if $connections{$socket};
    }
    for my $socket (@{ $readable // [] }) {
        if ($socket == $listener) {
            while (my $client = $listener->accept) { watch($client) }
        }
        elsif ($connections{$socket}) { receive($connections{$socket}) }
    }
    my $now = now();
    my @due = grep { $_->[0] <= $now } @timers;
    @timers = grep { $_->[0] > $now } @timers;
    $_->[1]->() for @due;
}
