# A stand-in for Ryuk, the reaper of Testcontainers, whose image the tests cannot download. It is not Ryuk.
#
# It speaks Ryuk's protocol: a client sends lines such as `label=KEY=VALUE` to port 8080, and each line is answered with
# `ACK`. When the client disconnects, the objects with these labels are removed through the mounted socket.
use strict;
use warnings;
use IO::Socket::INET;
use IO::Socket::UNIX;

sub call {
    my ($method, $path) = @_;
    my $engine = IO::Socket::UNIX->new(Peer => '/var/run/docker.sock') or die "cannot reach the engine: $!";
    print $engine "$method /v1.44$path HTTP/1.0\r\nHost: engine\r\nContent-Length: 0\r\n\r\n";

    my $response = join '', <$engine>;
    $response =~ m{^HTTP/1\.[01] 2} or die "$method $path: $response";
    return $response;
}

$| = 1;
my $server = IO::Socket::INET->new(LocalPort => 8080, Listen => 8) or die "cannot listen: $!";
print "reaper Started!\n";

my @labels;
until (@labels) {
    my $client = $server->accept or die "cannot accept: $!";
    while (my $line = <$client>) {
        push @labels, $line =~ /^label=(\S+)/;
        print $client "ACK\n";
    }
}

for my $label (@labels) {
    my $filters = qq({"label":{"$label":true}}) =~ s/(\W)/sprintf '%%%02X', ord $1/ger;
    my @containers = call(GET => "/containers/json?all=1&filters=$filters") =~ /"Id":"(\w+)"/g;
    call(DELETE => "/containers/$_?force=1&v=1") for @containers;
    call(POST => "/$_/prune?filters=$filters") for qw(networks volumes images);
}
