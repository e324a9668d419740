# Runs `pvesh` for each line of input, but loads Proxmox's Perl modules only once. pvesh_reader.py describes the lines.
use strict;
use warnings;
use POSIX ();

# What makes pvesh slow to start. Its own module cannot be loaded in advance, because it reads the arguments.
use PVE::CLIHandler;
use PVE::API2;

# Skip Perl's cleanup, which takes longer than a request.
END { STDOUT->flush(); STDERR->flush(); POSIX::_exit($?); }

# One byte is in this pipe whenever no process is printing a response.
pipe(my $take_turn, my $end_turn) or die "cannot create a pipe: $!\n";
syswrite($end_turn, '.');

sub temporary_file {
    local $ENV{TMPDIR} = '/run';    # in memory, so that a full disk does not matter
    open(my $file, '+>', undef) or die "cannot create a temporary file: $!\n";
    return $file;
}

sub as_hex {
    my ($file) = @_;
    seek($file, 0, 0);
    return unpack('H*', join('', <$file>));
}

sub respond {
    my ($number, $out, $err, @arguments) = @_;
    $SIG{CHLD} = 'DEFAULT';
    my $pid = fork() // die "cannot fork: $!\n";
    if ($pid == 0) {
        open(STDIN, '<', '/dev/null') && open(STDOUT, '>&', $out) && open(STDERR, '>&', $err) or die "$!\n";
        @ARGV = @arguments;
        require PVE::CLI::pvesh;
        PVE::CLI::pvesh->run_cli_handler();    # all that /usr/bin/pvesh does
        exit(0);
    }
    waitpid($pid, 0);
    my $exit_code = $? & 127 ? 128 + ($? & 127) : $? >> 8;
    my $response = join(':', $number, $exit_code, as_hex($out), as_hex($err));
    sysread($take_turn, my $turn, 1);
    print("$response\n");
    syswrite($end_turn, '.');
}

$SIG{CHLD} = 'IGNORE';
STDOUT->autoflush(1);
print("ready\n");
while (my $request = <STDIN>) {
    chomp($request);
    my ($number, @arguments) = split(/:/, $request, -1);
    my ($out, $err) = (temporary_file(), temporary_file());
    next if fork() // die "cannot fork: $!\n";
    respond($number, $out, $err, map { pack('H*', $_) } @arguments);
    exit(0);
}
